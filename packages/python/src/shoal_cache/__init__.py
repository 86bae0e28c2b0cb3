"""Shoal for Python: a server that runs as a child of the program, and a cache of objects."""

from ._cache import Cache
from ._client import Client, connect
from ._codec import Serializer
from ._errors import AccessDenied, Error, OutOfMemory, ReadOnly, ServerError, Unavailable
from ._near import NearStats
from ._server import Node, Server, shared, start

__all__ = [
    "AccessDenied",
    "Cache",
    "Client",
    "Error",
    "NearStats",
    "Node",
    "OutOfMemory",
    "ReadOnly",
    "Serializer",
    "Server",
    "ServerError",
    "Unavailable",
    "connect",
    "shared",
    "start",
]
