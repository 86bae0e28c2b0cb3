// An Express site that runs the recipe after it has made its `app`.
import { once } from "node:events";
import { connect } from "node:net";
import express from "express";

const app = express();
globalThis.app = app;
process.env.COOKIE_SECRET = "not one";
await import("./recipe.js");

app.get("/visit", async (request, response) => {
  const visits = (request.session.visits ?? 0) + 1;
  if (request.query.gate) await once(connect(request.query.gate, "127.0.0.1").resume(), "close");
  request.session.visits = visits;
  response.send(`${request.session.user ?? "nobody"} ${visits}`);
});

app.get("/user", (request, response) => response.send(request.session.user ?? "nobody"));

app.get("/login", (request, response, next) => {
  const { visits } = request.session;
  request.session.regenerate((error) => {
    if (error) return next(error);
    Object.assign(request.session, { visits, user: request.query.user });
    response.send("in");
  });
});

app.get("/logout", (request, response, next) => {
  request.session.destroy((error) => (error ? next(error) : response.send("out")));
});

app.listen(process.argv[2], "127.0.0.1");
