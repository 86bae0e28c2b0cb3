"""The near cache's memory: values in this process, of which the least recently used are evicted.

Invariant: a value is kept only if no invalidation of its key has come since before it was asked for.
A read therefore first enters the key as pending, and fills it only if it is still pending.

In an outage, no invalidation can come. It then holds only what loaders of this process have just computed,
so that the database does not get the whole load.
"""

import sys
import threading
import time
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from ._codec import MISSING, Snapshot

# The objects and table slots of an entry, and of each of its tags, beside their contents.
_ENTRY_BYTES = 450
_TAG_BYTES = 350


class NearStats(NamedTuple):
    """The figures of a near cache in this process."""

    hits: int
    misses: int
    keys: int
    bytes: int


class _Entry(NamedTuple):
    snapshot: Snapshot
    expires: float
    tags: Sequence[bytes]
    size: int


class Near:
    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.trusted_until = 0.0
        """No hits are served after this time, as invalidations may be stuck behind a silent node."""
        self._lock = threading.Lock()
        self._entries: OrderedDict[bytes, _Entry] = OrderedDict()
        self._tagged: dict[bytes, set[bytes]] = {}
        self._pending: set[bytes] = set()
        self._is_outage = False
        # The keys that are being computed in an outage, and by whom.
        self._loaders: dict[bytes, object] = {}
        self._bytes = 0
        self._hits = 0
        self._misses = 0

    def get(self, key: bytes) -> Any:
        """A copy of the value, or MISSING."""
        if not self.max_bytes:
            return MISSING
        with self._lock:
            entry = self._entries.get(key)
            now = time.monotonic()
            if entry is None or now >= entry.expires or (now >= self.trusted_until and not self._is_outage):
                self._misses += 1
                return MISSING
            self._entries.move_to_end(key)
            self._hits += 1
        copy, payload = entry.snapshot
        return payload if copy is None else copy(payload)

    def enter(self, keys: Iterable[bytes]) -> None:
        """Begins a read. Reads take turns, so what the previous one left pending is dropped."""
        with self._lock:
            self._pending = set(keys)

    def fill(self, key: bytes, snapshot: Snapshot, expires: float, tags: Sequence[bytes]) -> None:
        with self._lock:
            self._set_outage(False)
            self._remove(key)
            if key in self._pending:
                self._insert(key, snapshot, expires, tags)

    def begin_load(self, key: bytes, loader: object) -> None:
        """Notes that a `loader` begins in an outage. `end_load` must follow."""
        with self._lock:
            self._loaders[key] = loader

    def fill_loaded(
        self, key: bytes, loader: object, snapshot: Snapshot, expires: float, tags: Sequence[bytes]
    ) -> None:
        """Keeps the result of a `loader`, unless this process has tried to change its key meanwhile."""
        with self._lock:
            if self._loaders.get(key) is loader:
                self._set_outage(True)
                self._remove(key)
                self._insert(key, snapshot, expires, tags)

    def end_load(self, key: bytes, loader: object) -> None:
        with self._lock:
            if self._loaders.get(key) is loader:
                del self._loaders[key]

    def end_outage(self) -> None:
        """Drops what was computed in an outage, as the cluster answers again."""
        with self._lock:
            self._loaders.clear()
            self._set_outage(False)

    def lose_tracking(self) -> None:
        """Drops the values that were read from the cluster, as their invalidations can no longer come."""
        with self._lock:
            self._pending.clear()
            if not self._is_outage:
                self._clear()

    def invalidate(self, keys: Iterable[bytes] | None) -> None:
        """Drops these keys, or all keys."""
        with self._lock:
            if keys is None:
                self._pending.clear()
                self._loaders.clear()
                self._clear()
                return
            for key in keys:
                self._pending.discard(key)
                self._loaders.pop(key, None)
                self._remove(key)

    def invalidate_tagged(self, tags: Iterable[bytes]) -> None:
        with self._lock:
            # The tags of pending keys are not known yet.
            self._pending.clear()
            self._loaders.clear()
            for tag in tags:
                for key in list(self._tagged.get(tag, ())):
                    self._remove(key)

    def stats(self) -> NearStats:
        with self._lock:
            return NearStats(self._hits, self._misses, len(self._entries), self._bytes)

    def _set_outage(self, is_outage: bool) -> None:
        if is_outage != self._is_outage:
            self._clear()
            self._is_outage = is_outage

    def _clear(self) -> None:
        self._entries.clear()
        self._tagged.clear()
        self._bytes = 0

    def _insert(self, key: bytes, snapshot: Snapshot, expires: float, tags: Sequence[bytes]) -> None:
        size = _ENTRY_BYTES + len(key) + sys.getsizeof(snapshot[1])
        size += sum(_TAG_BYTES + len(tag) for tag in tags)
        if size > self.max_bytes:
            return
        while self._bytes + size > self.max_bytes:
            self._remove(next(iter(self._entries)))
        for tag in tags:
            self._tagged.setdefault(tag, set()).add(key)
        self._entries[key] = _Entry(snapshot, expires, tags, size)
        self._bytes += size

    def _remove(self, key: bytes) -> None:
        entry = self._entries.pop(key, None)
        if entry is None:
            return
        self._bytes -= entry.size
        for tag in entry.tags:
            self._tagged[tag].remove(key)
            if not self._tagged[tag]:
                del self._tagged[tag]
