"""Reads values from the cluster, and keeps a near cache right by CLIENT TRACKING.

A node tracks keys for one connection, and forgets them when it closes. So a single connection carries the
reads that fill the near cache, their invalidations, and a heartbeat. Callers take turns on it, and a
listener thread serves it in between. A caller that finds it busy reads through the pool and keeps nothing.

Invariant: the near cache holds only values that were read through the current connection, or computed in an
outage.
"""

import selectors
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Literal

from ._cluster import Cluster, is_refusal
from ._codec import MISSING, Codec
from ._connection import Address, Command, Connection
from ._errors import Error, Unavailable, log
from ._near import Near

_HEARTBEAT_S = 0.5
# How long an answered request vouches for the near cache, counted from when it was sent.
_TRUST_S = 2
# The key's node hears of no near hits, and would evict it as unused if it were never read again.
_MAX_AGE_S = 30
_MAX_TURN_WAIT_S = 0.002

type _Read = Literal["GET", "MGET"]
type _Hit = tuple[int, bytes, int, list[bytes] | None]
"""A key's position among those that were read, its bytes, its TTL in ms and its tags."""


class Reader:
    def __init__(self, cluster: Cluster, codec: Codec, near_bytes: int) -> None:
        self.near = Near(near_bytes)
        self._cluster = cluster
        self._codec = codec
        self._turn = threading.Lock()
        self._connection: Connection | None = None
        self._next_heartbeat = 0.0

    def fetch(self, key: bytes) -> Any:
        """The value of `key`, or MISSING."""
        return self._fetch("GET", [key])[0]

    def fetch_many(self, keys: Sequence[bytes]) -> list[Any]:
        """The value of each key, or MISSING."""
        return self._fetch("MGET", keys)

    def close(self) -> None:
        with self._turn:
            self._disconnect()
        self.near.invalidate(None)

    def _fetch(self, name: _Read, keys: Sequence[bytes]) -> list[Any]:
        if self.near.max_bytes and self._turn.acquire(timeout=_MAX_TURN_WAIT_S):
            try:
                return self._fetch_and_keep(name, keys)
            finally:
                self._turn.release()
        return [self._codec.decode(data) for data in _strings(name, self._cluster.request((name, *keys)))]

    def _fetch_and_keep(self, name: _Read, keys: Sequence[bytes]) -> list[Any]:
        asked = time.monotonic()
        hits = self._cluster.with_failover(lambda address: self._read(address, name, keys))
        self.near.end_outage()
        values: list[Any] = [MISSING] * len(keys)
        unkept = set(keys)
        for index, data, ttl_ms, tags in hits:
            value = values[index] = self._codec.decode(data)
            # A read after half of the lifetime is in time to renew a sliding one. -1 means no lifetime.
            age = _MAX_AGE_S if ttl_ms == -1 else min(_MAX_AGE_S, (ttl_ms - 1) / 2000)
            if value is not MISSING and age > 0:
                self.near.fill(keys[index], self._codec.snapshot(value, data), asked + age, tuple(tags or ()))
                unkept.discard(keys[index])
        # An older value must not be served after this answer, even if its invalidation is late.
        self.near.invalidate(unkept)
        return values

    def _read(self, address: Address, name: _Read, keys: Sequence[bytes]) -> list[_Hit]:
        try:
            connection = self._connect(address)
            self.near.enter(keys)
            strings = _strings(name, self._request(connection, [(name, *keys)]))
            found = [index for index, data in enumerate(strings) if data is not None]
            if not found:
                return []
            # If a key changes in between, its invalidation drops the value that gets the new TTL and tags.
            questions = [(question, keys[index]) for index in found for question in ("PTTL", "TAG.GET")]
            about = self._request(connection, questions)
            rows = zip(found, about[::2], about[1::2], strict=True)
            return [(index, strings[index], ttl_ms, tags) for index, ttl_ms, tags in rows]
        except BaseException as error:
            if not is_refusal(error):
                self._disconnect()
            raise

    def _connect(self, address: Address) -> Connection:
        # redis-py would reopen a closed connection by itself, but without tracking.
        if self._connection and self._connection.address == address and self._connection.is_open():
            # The server may have closed it before the listener could notice.
            with suppress(Unavailable):
                self._connection.receive_invalidations()
                return self._connection
        self._disconnect()
        connection = self._cluster.connection(address, self.near.invalidate)
        try:
            self._request(connection, [["CLIENT", "TRACKING", "ON"]])
            arguments = (connection, connection.selector())
            threading.Thread(target=self._listen, args=arguments, name="shoal-near", daemon=True).start()
        except BaseException:
            connection.close()
            raise
        self._connection = connection
        return connection

    def _disconnect(self) -> None:
        self.near.lose_tracking()
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _request(self, connection: Connection, commands: Sequence[Command]) -> list[Any]:
        sent = time.monotonic()
        replies = connection.request(*commands)
        self._renew_trust(connection, sent)
        return replies

    def _renew_trust(self, connection: Connection, sent: float) -> None:
        self._cluster.discover(connection)
        # Invalidations that are already in the parser's buffer would not wake the listener.
        connection.receive_invalidations()
        self.near.trusted_until = sent + _TRUST_S
        self._next_heartbeat = sent + _HEARTBEAT_S

    def _listen(self, connection: Connection, selector: selectors.BaseSelector) -> None:
        with selector:
            while True:
                # Another thread may have closed the socket, which the check below finds.
                with suppress(OSError):
                    selector.select(self._next_heartbeat - time.monotonic())
                with self._turn:
                    if self._connection is not connection:
                        return
                    if self._cluster.is_closed or not connection.is_open() or not self._poll(connection):
                        self._disconnect()
                        return

    def _poll(self, connection: Connection) -> bool:
        """Applies invalidations, and sends a heartbeat if one is due. False if the connection has failed."""
        try:
            connection.receive_invalidations()
            if (now := time.monotonic()) >= self._next_heartbeat:
                connection.ping()
                self._renew_trust(connection, now)
        except Error as error:
            log.info("emptying the near cache: %s", error)
            self._cluster.demote(connection.address)
            return False
        return True


def _strings(name: _Read, replies: list[Any]) -> list[Any]:
    """The bytes or None for each key, from the replies to one command."""
    strings: list[Any] = replies if name == "GET" else replies[0]
    return strings
