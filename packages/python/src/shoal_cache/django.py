"""Django's cache backend: `shoal_cache.django.ShoalCache`."""

import inspect
import os
import pkgutil
import re
import threading
from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from typing import Any

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured

from ._arguments import Duration
from ._cache import Cache
from ._client import connect
from ._codec import MISSING
from ._errors import CANNOT_STORE, Unavailable, log
from ._fallback import OUTAGE_TTL_S
from ._process import PerProcess
from ._server import shared

# Django makes a backend for each thread and async context. Those with equal settings share one cache.
_opened: list[tuple[object, Cache]] = []
_opening = PerProcess(threading.Lock)

# Like Django's own local backends, a directory's server has a limit, and evicts.
_LOCAL_LIMIT = {"maxmemory": "256mb", "maxmemory_policy": "allkeys-adaptive"}


class ShoalCache(BaseCache):
    """LOCATION is a URL, a list of URLs, or the absolute path of a directory for `shoal_cache.shared`.

    OPTIONS has `serializer`, and may have `name`, `near`, `outage_ttl`, `fail_silently`, and the other
    arguments of `shoal_cache.connect` or `shoal_cache.shared`.
    """

    def __init__(self, location: Any, params: dict[str, Any]) -> None:
        super().__init__(params)
        self._location = location
        self._options = dict(params.get("OPTIONS", {}))
        self._fails_silently = self._options.pop("fail_silently", False)
        # Django lets every backend have these. As with Redis and memcached, the server decides what to evict.
        self._options.pop("MAX_ENTRIES", None)
        self._options.pop("CULL_FREQUENCY", None)
        self._shoal: Cache | None = None
        if "serializer" not in self._options:
            raise ImproperlyConfigured(
                'ShoalCache needs a "serializer" in OPTIONS. "pickle" stores responses and models, as '
                "Django's own backends do, but whoever can write to the cache can then run code here. "
                '"json" stores only plain data.'
            )

    @property
    def shoal(self) -> Cache:
        """The underlying cache. It opens on first use, so that `manage.py check` starts no server."""
        if self._shoal is None:
            settings = (self._location, self._options)
            with _opening.get():
                self._shoal = next((cache for other, cache in _opened if other == settings), None)
                if self._shoal is None:
                    self._shoal = _open(self._location, **self._options)
                    _opened.append((settings, self._shoal))
        return self._shoal

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        try:
            return self.shoal.get(self.make_and_validate_key(key, version), default)
        except Unavailable as error:
            self._fail(error)
            return default

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        originals = {self.make_and_validate_key(key, version): key for key in keys}
        try:
            return {originals[key]: value for key, value in self.shoal.get_many(originals).items()}
        except Unavailable as error:
            self._fail(error)
            return {}

    def set(
        self,
        key: Any,
        value: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[str] = (),
    ) -> None:
        self.set_many({key: value}, timeout, version, tags=tags)

    def set_many(
        self,
        data: Mapping[Any, Any],
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[str] = (),
    ) -> list[Any]:
        values = {self.make_and_validate_key(key, version): value for key, value in data.items()}
        ttl = self._ttl(timeout)
        try:
            if ttl == 0:
                self.shoal.delete_many(values)
            else:
                self.shoal.set_many(values, ttl=ttl, tags=tags)
        except CANNOT_STORE as error:
            self._fail(error)
            return list(data)
        return []

    def add(
        self,
        key: Any,
        value: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[str] = (),
    ) -> bool:
        key = self.make_and_validate_key(key, version)
        ttl = self._ttl(timeout)
        return key not in self.shoal if ttl == 0 else self.shoal.add(key, value, ttl=ttl, tags=tags)

    def get_or_set(
        self,
        key: Any,
        default: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[str] = (),
    ) -> Any:
        """Calls `default` once in the whole cluster, as `Cache.get_or_compute` does."""
        load = default if callable(default) else lambda: default
        ttl = self._ttl(timeout)
        if ttl == 0:
            value = self.get(key, MISSING, version)
            return load() if value is MISSING else value
        return self.shoal.get_or_compute(self.make_and_validate_key(key, version), load, ttl=ttl, tags=tags)

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        key = self.make_and_validate_key(key, version)
        ttl = self._ttl(timeout)
        return self.shoal.delete(key) if ttl == 0 else self.shoal.touch(key, ttl)

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        try:
            return self.shoal.incr(self.make_and_validate_key(key, version), delta)
        except KeyError:
            raise ValueError(f"Key '{key}' not found") from None

    def delete(self, key: Any, version: int | None = None) -> bool:
        return self.shoal.delete(self.make_and_validate_key(key, version))

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self.shoal.delete_many(self.make_and_validate_key(key, version) for key in keys)

    def delete_tagged(self, *tags: str) -> int:
        return self.shoal.delete_tagged(*tags)

    def clear(self) -> None:
        self.shoal.clear()

    async def aget_or_set(
        self,
        key: Any,
        default: Any,
        timeout: Any = DEFAULT_TIMEOUT,  # noqa: ASYNC109 - Django names it, and it is a TTL.
        version: int | None = None,
        *,
        tags: Iterable[str] = (),
    ) -> Any:
        """As `get_or_set`; `default` may also be an async function."""

        async def load() -> Any:
            value = default() if callable(default) else default
            return await value if inspect.isawaitable(value) else value

        ttl = self._ttl(timeout)
        if ttl == 0:
            value = await self.aget(key, MISSING, version)
            return await load() if value is MISSING else value
        key = self.make_and_validate_key(key, version)
        return await self.shoal.aget_or_compute(key, load, ttl=ttl, tags=tags)

    # BaseCache's versions of the following take no tags, go key by key, or are not atomic.

    async def aget_many(self, *args: Any, **kwargs: Any) -> dict[Any, Any]:
        return await sync_to_async(self.get_many)(*args, **kwargs)

    async def aset(self, *args: Any, **kwargs: Any) -> None:
        await sync_to_async(self.set)(*args, **kwargs)

    async def aset_many(self, *args: Any, **kwargs: Any) -> list[Any]:
        return await sync_to_async(self.set_many)(*args, **kwargs)

    async def aadd(self, *args: Any, **kwargs: Any) -> bool:
        return await sync_to_async(self.add)(*args, **kwargs)

    async def aincr(self, *args: Any, **kwargs: Any) -> int:
        return await sync_to_async(self.incr)(*args, **kwargs)

    async def adelete_many(self, *args: Any, **kwargs: Any) -> None:
        await sync_to_async(self.delete_many)(*args, **kwargs)

    async def adelete_tagged(self, *args: Any, **kwargs: Any) -> int:
        return await sync_to_async(self.delete_tagged)(*args, **kwargs)

    def _ttl(self, timeout: Any) -> float | None:
        """Seconds, where 0 means that the key expires at once, and None that it never does."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None else max(0, seconds)

    def _fail(self, error: Exception) -> None:
        if not self._fails_silently:
            raise error
        log.warning("going on without the cache: %s", error)


def _open(
    location: Any,
    serializer: Any,
    name: str = "django",
    near: int | str = 0,
    outage_ttl: Duration = OUTAGE_TTL_S,
    **options: Any,
) -> Cache:
    try:
        if isinstance(serializer, str):
            serializer = pkgutil.resolve_name(serializer)
        is_directory = isinstance(location, str | os.PathLike) and os.path.isabs(location)
        # These would override the limit in a file.
        if is_directory and "config" not in options:
            options = {**_LOCAL_LIMIT, **options}
        with ExitStack() as on_failure:
            source = shared(location, **options) if is_directory else connect(_urls(location), **options)
            on_failure.callback(source.close)
            cache = source.cache(name, near=near, serializer=serializer, outage_ttl=outage_ttl)
            on_failure.pop_all()
    except (AttributeError, ImportError, TypeError, ValueError) as error:
        raise ImproperlyConfigured(f"ShoalCache has a bad LOCATION or OPTIONS: {error}") from error
    return cache._with_independent_callers()


def _urls(location: Any) -> Any:
    if not isinstance(location, str | os.PathLike):
        return location
    if "://" not in str(location):
        raise ValueError("LOCATION must be a URL such as redis://host:6379, or a directory's absolute path")
    # Django's own backends take several servers in one string. A password may contain a comma too.
    return re.split(r"[,;]\s*(?=\w+://)", str(location))
