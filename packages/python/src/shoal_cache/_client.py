"""The client of a server or cluster, which owns connections and caches."""

import json
import re
import weakref
from collections.abc import Iterable, Sequence
from typing import Any

from ._arguments import Duration, to_bytes, to_seconds
from ._cache import Cache
from ._cluster import Cluster
from ._codec import Codec, Serializer
from ._fallback import OUTAGE_TTL_S
from ._reader import Reader


def connect(
    url: str | Sequence[str], *, timeout: Duration = 2, discover: bool = True, **options: Any
) -> Client:
    """A client for one or more `redis://`, `rediss://` or `unix://` URLs. It connects at its first request.

    It leaves a node that is silent for `timeout`. With `discover`, it also uses the nodes that the cluster
    announces. Other `options`, such as `password` or `ssl_ca_certs`, go to redis-py's connections.
    """
    if not isinstance(url, Iterable):
        raise TypeError(f"connect needs a URL or a list of URLs, not {url!r}")
    urls = [url] if isinstance(url, str) else url
    return Client(Cluster(urls, to_seconds("timeout", timeout), discover, options))


class Client:
    """What `connect` returns. It is safe across threads and fork."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._caches: dict[str, Cache] = {}
        # Ends the threads of a client that is dropped. At exit, other handlers may still want to use it.
        weakref.finalize(self, cluster.close).atexit = False

    def cache(
        self,
        name: str,
        *,
        near: int | str = 0,
        serializer: Serializer = json,
        outage_ttl: Duration = OUTAGE_TTL_S,
    ) -> Cache:
        """The cache of this name, with a near cache of `near` bytes, such as "64mb", in each process.

        While the cluster is unavailable, the near cache keeps the results of loaders for `outage_ttl`,
        or with 0 not at all.
        """
        if not re.fullmatch(r"[\w.-]{1,64}", name):
            raise ValueError(f"a cache's name has 1 to 64 letters, digits, '_', '.' and '-', unlike {name!r}")
        near_bytes = to_bytes("near", near)
        outage_ttl_s = to_seconds("outage_ttl", outage_ttl) if outage_ttl else 0
        cache = self._caches.setdefault(name, Cache(self, name, near_bytes, Codec(serializer), outage_ttl_s))
        settings = (cache._reader.get().near.max_bytes, cache._codec.serializer, cache._outage_ttl_s)
        if settings != (near_bytes, serializer, outage_ttl_s):
            raise ValueError(f"the cache {name!r} is already open with other options")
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
