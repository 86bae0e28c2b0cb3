"""The cache of objects that applications use."""

import asyncio
import copy
import inspect
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, cast

from ._arguments import Duration, to_ms, to_seconds, to_tags
from ._claim import Claim, read_head
from ._codec import MISSING, PLACEHOLDER, Codec
from ._connection import Command
from ._decorator import Cached, decorate
from ._errors import CANNOT_STORE, Conflict, Error
from ._fallback import Fallback
from ._flights import Flights
from ._near import NearStats
from ._process import PerProcess
from ._reader import Reader

# It imports this module.
lazy from ._client import Client

_BATCH_KEYS = 500
_WAIT_S = 60


class Cache:
    """The keys that begin with `name:`. `Client.cache` makes one. It is safe across threads and fork.

    A `ttl` is a number of seconds or a timedelta. With None, a key stays until it is deleted or evicted.
    """

    def __init__(self, client: Client, name: str, near_bytes: int, codec: Codec, outage_ttl_s: float) -> None:
        self.name = name
        self._client = client
        self._cluster = client._cluster
        self._codec = codec
        self._outage_ttl_s = outage_ttl_s
        self._prefix = f"{name}:".encode()
        # Every key has this tag, so that `clear` need not scan the database.
        self._tag = f"cache:{name}"
        self._reader = PerProcess(lambda: Reader(self._cluster, codec, near_bytes))
        self._flights = PerProcess(lambda: Flights(independent=False))
        self._closure_names: set[str] = set()

    def get(self, key: str, default: Any = None) -> Any:
        """The value of `key`, or `default`."""
        full_key = self._full_key(key)
        reader = self._reader.get()
        value = reader.near.get(full_key)
        if value is MISSING:
            value = reader.fetch(full_key)
        return default if value is MISSING else value

    def __contains__(self, key: str) -> bool:
        return self.get(key, MISSING) is not MISSING

    def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """The values of those `keys` that exist."""
        full_keys = self._full_keys(keys)
        reader = self._reader.get()
        values = {key: reader.near.get(full_key) for key, full_key in full_keys.items()}
        for batch in _batches([key for key, value in values.items() if value is MISSING]):
            values.update(zip(batch, reader.fetch_many([full_keys[key] for key in batch]), strict=True))
        return {key: value for key, value in values.items() if value is not MISSING}

    def set(self, key: str, value: object, *, ttl: Duration | None = None, tags: Iterable[str] = ()) -> None:
        """Replaces the value, lifetime and tags of `key`."""
        self.set_many({key: value}, ttl=ttl, tags=tags)

    def set_many(
        self, values: Mapping[str, object], *, ttl: Duration | None = None, tags: Iterable[str] = ()
    ) -> None:
        """Sets several keys in few round trips, but not atomically."""
        options = [*_lifetime(ttl), *self._tagging(tags)]
        encoded = {self._full_key(key): self._codec.encode(value) for key, value in values.items()}
        for batch in _batches(list(encoded)):
            self._write(batch, *(["SET", key, encoded[key], *options] for key in batch))

    def add(self, key: str, value: object, *, ttl: Duration | None = None, tags: Iterable[str] = ()) -> bool:
        """Sets `key` only if it is missing, and returns whether it was."""
        full_key = self._full_key(key)
        store: Command = ["SET", full_key, self._codec.encode(value), *_lifetime(ttl), *self._tagging(tags)]
        while True:
            [old] = self._write([full_key], [*store, "NX", "GET"], repeatable=False)
            if old is None:
                return True
            if self._codec.decode(old) is not MISSING:
                return False
            [is_set] = self._write([full_key], [*store, "IFEQ", old], repeatable=False)
            if is_set:
                return True

    def incr(self, key: str, delta: int = 1) -> int:
        """Adds to a number atomically, and keeps its lifetime and tags. Raises KeyError if it is missing."""
        full_key = self._full_key(key)
        while True:
            if self._codec.is_decimal(delta):
                try:
                    [counted] = self._write([full_key], ["ITEM.INCR", full_key, delta], repeatable=False)
                except Error as error:
                    # A plain refusal has changed nothing. The value is a float, say, or still a pickle.
                    if type(error) is not Error:
                        raise
                else:
                    if counted is None:
                        raise KeyError(key)
                    return int(counted)
            [item] = self._cluster.request(["ITEM.GET", full_key])
            data, version = item or (None, 0)
            value = self._codec.decode(data)
            if value is MISSING:
                raise KeyError(key)
            total: int = value + delta
            with suppress(Conflict):
                store: Command = ["ITEM.SET", full_key, version, self._codec.encode_counter(total)]
                self._write([full_key], store, repeatable=False)
                return total

    def touch(self, key: str, ttl: Duration | None) -> bool:
        """Gives `key` a new lifetime, and returns whether it exists. Every near cache drops the key."""
        full_key = self._full_key(key)
        renew: Command = ["PERSIST", full_key] if ttl is None else ["PEXPIRE", full_key, to_ms("ttl", ttl)]
        head, exists, _ = self._write([full_key], read_head(full_key), ["EXISTS", full_key], renew)
        return bool(exists and head != PLACEHOLDER)

    def delete(self, key: str) -> bool:
        """Deletes `key`, and returns whether it existed."""
        full_key = self._full_key(key)
        head, existed = self._write([full_key], read_head(full_key), ["UNLINK", full_key])
        return bool(existed and head != PLACEHOLDER)

    def delete_many(self, keys: Iterable[str]) -> None:
        """Deletes several keys in few round trips, but not atomically."""
        for batch in _batches(list(self._full_keys(keys).values())):
            self._write(batch, ["UNLINK", *batch])

    def delete_tagged(self, *tags: str) -> int:
        """Deletes the keys with any of these tags, in all caches of the database, and counts them."""
        encoded = to_tags(tags)
        if not encoded:
            return 0
        try:
            [count] = self._cluster.request(["TAG.DEL", "ANY", *encoded], slow=True)
        finally:
            for reader in self._client._readers():
                reader.near.invalidate_tagged(encoded)
        return int(count)

    def clear(self) -> None:
        """Deletes the keys that any process has stored through a cache of this name."""
        self.delete_tagged(self._tag)

    def get_or_compute[T](
        self,
        key: str,
        loader: Callable[[], T],
        *,
        ttl: Duration | None = None,
        tags: Iterable[str] = (),
        wait: Duration = _WAIT_S,
    ) -> T:
        """The value of `key`. If it is missing, one caller in the cluster runs `loader`, and the rest wait.

        The result is not stored if the key is set or deleted meanwhile, also by tag. If the loader raises
        an exception, the waiters of its process get it too, and another process takes over.
        A caller runs the loader without storing its result after `wait`, or if the cluster cannot store it.
        In an outage, a near cache keeps that result for `outage_ttl`.
        Every caller gets the value as the serializer reads it back.
        """

        def load() -> bytes:
            result = loader()
            if inspect.iscoroutine(result):
                result.close()
                raise TypeError("an async loader needs aget_or_compute")
            return self._codec.encode(result)

        full_key = self._full_key(key)
        value = self._reader.get().near.get(full_key)
        if value is MISSING:
            value = self._fetch_if_available(full_key)
        if value is MISSING:
            claim = self._claim(full_key, ttl, tags, wait)
            data = self._flights.get().compute(full_key, claim, load)
            value = self._codec.loads(data)
        return cast("T", value)

    async def aget_or_compute[T](
        self,
        key: str,
        loader: Callable[[], Awaitable[T]],
        *,
        ttl: Duration | None = None,
        tags: Iterable[str] = (),
        wait: Duration = _WAIT_S,
    ) -> T:
        """`get_or_compute` for asyncio. Requests run in the loop's executor; a near hit needs none."""

        async def load() -> bytes:
            return self._codec.encode(await loader())

        full_key = self._full_key(key)
        value = self._reader.get().near.get(full_key)
        if value is MISSING:
            value = await asyncio.to_thread(self._fetch_if_available, full_key)
        if value is MISSING:
            claim = self._claim(full_key, ttl, tags, wait)
            data = await self._flights.get().acompute(full_key, claim, load)
            value = self._codec.loads(data)
        return cast("T", value)

    def cached[**P, T](
        self,
        *,
        ttl: Duration | None = None,
        tags: Iterable[str] | Callable[..., Iterable[str]] = (),
        key: Callable[..., str] | None = None,
        wait: Duration = _WAIT_S,
    ) -> Callable[[Callable[P, T]], Cached[P, T]]:
        """A decorator that puts a plain or async function behind `get_or_compute`.

        `key`, and `tags` if it is callable, get the function's arguments. The default key is made from the
        function's qualified name and its arguments, so a second closure of one name needs `key`.
        """
        fixed_tags = [] if callable(tags) else [tag.decode() for tag in to_tags(tags)]
        tags_of = tags if callable(tags) else lambda *_args, **_kwargs: fixed_tags
        return lambda function: decorate(self, function, key, tags_of, ttl, wait)

    def near_stats(self) -> NearStats:
        """The figures of the near cache in this process."""
        return self._reader.get().near.stats()

    def _with_independent_callers(self) -> Cache:
        """The same cache for callers that neither share their loaders' exceptions nor mind nested loads."""
        view = copy.copy(self)
        view._flights = PerProcess(lambda: Flights(independent=True))
        return view

    def _full_key(self, key: str) -> bytes:
        if not isinstance(key, str):
            raise TypeError(f"a key must be a str, not {key!r}")
        return self._prefix + key.encode()

    def _full_keys(self, keys: Iterable[str]) -> dict[str, bytes]:
        if isinstance(keys, str):
            raise TypeError(f"keys must be a list of strings, such as [{keys!r}]")
        return {key: self._full_key(key) for key in keys}

    def _tagging(self, tags: Iterable[str]) -> Command:
        encoded = to_tags(tags)
        return ["TAGS", 1 + len(encoded), self._tag, *encoded]

    def _claim(self, key: bytes, ttl: Duration | None, tags: Iterable[str], wait: Duration) -> Claim:
        wait_s = to_seconds("wait", wait)
        encoded = [self._tag.encode(), *to_tags(tags)]
        kept_s = self._outage_ttl_s if ttl is None else min(self._outage_ttl_s, to_seconds("ttl", ttl))
        fallback = Fallback(self._reader.get().near, self._codec, key, encoded, kept_s)
        tagging: Command = ["TAGS", len(encoded), self._tag, *encoded[1:]]
        return Claim(self._cluster, self._codec, key, _lifetime(ttl), tagging, wait_s, fallback)

    def _fetch_if_available(self, key: bytes) -> Any:
        try:
            return self._reader.get().fetch(key)
        except CANNOT_STORE:
            return MISSING

    def _write(self, keys: Sequence[bytes], *commands: Command, repeatable: bool = True) -> list[Any]:
        try:
            return self._cluster.request(*commands, repeatable=repeatable)
        finally:
            # The server's invalidation comes by another connection, and may be later than the next read.
            self._reader.get().near.invalidate(keys)


def _lifetime(ttl: Duration | None) -> Command:
    return [] if ttl is None else ["PX", to_ms("ttl", ttl)]


def _batches[T](items: Sequence[T]) -> Iterator[Sequence[T]]:
    return (items[start : start + _BATCH_KEYS] for start in range(0, len(items), _BATCH_KEYS))
