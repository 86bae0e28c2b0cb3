"""A Flask site that runs the recipe after it has made its `app`."""

import runpy
import socket
import sys

from flask import Flask, request, session

app = Flask(__name__)
runpy.run_path("recipe.python", {"app": app})


@app.get("/visit")
def visit():
    visits = session.get("visits", 0) + 1
    if "gate" in request.args:
        with socket.create_connection(("127.0.0.1", request.args["gate"])) as gate:
            gate.recv(1)
    session["visits"] = visits
    return f"{session.get('user', 'nobody')} {visits}"


@app.get("/user")
def user():
    return session.get("user", "nobody")


@app.get("/login")
def login():
    app.session_interface.regenerate(session)
    session["user"] = request.args["user"]
    return "in"


@app.get("/logout")
def logout():
    session.clear()
    return "out"


app.run("127.0.0.1", int(sys.argv[1]))
