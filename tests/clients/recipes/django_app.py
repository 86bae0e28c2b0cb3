"""A Django site with the recipe in its settings."""

import runpy
import socket
import sys

from django.conf import settings
from django.core.servers.basehttp import run
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

defaults = {
    "ALLOWED_HOSTS": ["*"],
    "CACHES": {"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}},
    "MIDDLEWARE": ["django.contrib.sessions.middleware.SessionMiddleware"],
    "ROOT_URLCONF": __name__,
    "SECRET_KEY": "not one",
}
settings.configure(
    **{name: value for name, value in runpy.run_path("recipe.python", defaults).items() if name.isupper()}
)


def visit(request):
    visits = request.session.get("visits", 0) + 1
    if "gate" in request.GET:
        with socket.create_connection(("127.0.0.1", request.GET["gate"])) as gate:
            gate.recv(1)
    request.session["visits"] = visits
    return HttpResponse(f"{request.session.get('user', 'nobody')} {visits}")


def user(request):
    return HttpResponse(request.session.get("user", "nobody"))


def login(request):
    request.session.cycle_key()
    request.session["user"] = request.GET["user"]
    return HttpResponse("in")


def logout(request):
    request.session.flush()
    return HttpResponse("out")


urlpatterns = [path(view.__name__, view) for view in (visit, user, login, logout)]
run("127.0.0.1", int(sys.argv[1]), get_wsgi_application(), threading=True)
