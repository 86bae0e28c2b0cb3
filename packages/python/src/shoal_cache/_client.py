"""The client of a server or cluster, which owns connections and caches."""

from __future__ import annotations

import json
import re
import weakref
from collections.abc import Sequence
from typing import Any

from ._arguments import Duration, to_bytes, to_seconds
from ._cache import Cache
from ._cluster import Cluster
from ._codec import Codec, Serializer
from ._reader import Reader


def connect(
    url: str | Sequence[str], *, timeout: Duration = 2, discover: bool = True, **options: Any
) -> Client:
    """A client for one or more `redis://`, `rediss://` or `unix://` URLs. It connects at its first request.

    It leaves a node that is silent for `timeout`. With `discover`, it also uses the nodes that the cluster
    announces. Other `options`, such as `password` or `ssl_ca_certs`, go to redis-py's connections.
    """
    urls = [url] if isinstance(url, str) else url
    return Client(Cluster(urls, to_seconds("timeout", timeout), discover, options))


class Client:
    """What `connect` returns. It is safe across threads and fork."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._caches: dict[str, Cache] = {}
        # Ends the threads of a client that is dropped. At exit, other handlers may still want to use it.
        weakref.finalize(self, cluster.close).atexit = False

    def cache(self, name: str, *, near: int | str = 0, serializer: Serializer = json) -> Cache:
        """The cache of this name, with a near cache of `near` bytes, such as "64mb", in each process."""
        if not re.fullmatch(r"[\w.-]{1,64}", name):
            raise ValueError(f"a cache's name has 1 to 64 letters, digits, '_', '.' and '-', unlike {name!r}")
        near_bytes = to_bytes("near", near)
        cache = self._caches.setdefault(name, Cache(self, name, near_bytes, Codec(serializer)))
        if cache._reader.get().near.max_bytes != near_bytes or cache._codec.serializer != serializer:
            raise ValueError(f"the cache {name!r} is already open with another near or serializer")
        return cache

    def close(self) -> None:
        """Closes the connections of this process. Later requests fail."""
        self._cluster.close()
        for reader in self._readers():
            reader.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _readers(self) -> list[Reader]:
        return [cache._reader.get() for cache in self._caches.copy().values()]
