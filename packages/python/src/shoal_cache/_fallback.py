"""Keeps a loader's result in the near cache for a moment, if the cluster is unavailable."""

import time
from collections.abc import Sequence

from ._codec import MISSING, Codec
from ._near import Near

OUTAGE_TTL_S = 5


class Fallback:
    """It serves one load of `key`. With a `ttl_s` of 0 it keeps nothing."""

    def __init__(self, near: Near, codec: Codec, key: bytes, tags: Sequence[bytes], ttl_s: float) -> None:
        self._near = near
        self._codec = codec
        self._key = key
        self._tags = tuple(set(tags))
        self._ttl_s = ttl_s

    def begin(self) -> bytes | None:
        """Returns the result of a load that has ended since the caller looked. Otherwise this load begins."""
        if not (self._ttl_s and self._near.max_bytes):
            return None
        if (value := self._near.get(self._key)) is not MISSING:
            return self._codec.encode(value)
        self._near.begin_load(self._key, self)
        return None

    def keep(self, data: bytes) -> None:
        snapshot = self._codec.snapshot(self._codec.loads(data), data)
        self._near.fill_loaded(self._key, self, snapshot, time.monotonic() + self._ttl_s, self._tags)

    def close(self) -> None:
        self._near.end_load(self._key, self)
