"""The right to compute a key's value, which one caller in the whole cluster has at a time.

The caller takes the key's lock. That is short, so that others soon take over from a process that dies, and
a thread renews it. Before the loader runs, the key gets a unique placeholder with the tags of the coming
value, and the result replaces only that placeholder. So any write or removal during the load, by any
client and also by tag, keeps the outdated result out. Unlike a lock with tags, it lets a slow loader store
its result after its lock has passed on.

A placeholder would discard a stale value that a named cache still serves to other readers. In that case it
waits in a side key until the load is over. Whatever removes the stale value meanwhile also ends the lock.
"""

import hashlib
import threading
import time
from contextlib import suppress

from ._cluster import Cluster
from ._codec import MISSING, PLACEHOLDER, Codec
from ._connection import Command
from ._errors import CANNOT_STORE, Conflict, Error, Unavailable, log
from ._fallback import Fallback

_RENEW_INTERVAL_S = 0.5
_MIN_TERM_S = 60
# How long a placeholder may remain without a lock, as a locked key does not expire.
_PLACEHOLDER_MS = 600_000


class Claim:
    def __init__(
        self,
        cluster: Cluster,
        codec: Codec,
        key: bytes,
        lifetime: Command,
        tags: Command,
        wait_s: float,
        fallback: Fallback,
    ) -> None:
        self.wait_s = wait_s
        self.term_s = max(wait_s, _MIN_TERM_S)
        """How long the loader keeps others out. One that hangs must not block its key for good."""
        self.found: bytes | None = None
        """The value that another caller has stored, if `attempt` came upon one."""
        self._cluster = cluster
        self._codec = codec
        self._key = key
        self._lifetime = lifetime
        self._tags = tags
        self._fallback = fallback
        self._is_outage = False
        # The lock must outlast a renewal that times out at one node and is slow at the next.
        self._hold_ms = int(2000 * (cluster.timeout + _RENEW_INTERVAL_S))
        self._handle: bytes | None = None
        self._placeholder = b""
        self._side_key: bytes | None = None
        self._closed = threading.Event()

    def attempt(self, wait_s: float) -> bool:
        """False while another caller computes the value. Otherwise use `found`, or else run the loader."""
        wait_ms = int(1000 * min(wait_s, self._cluster.timeout / 4))
        try:
            lock: Command = ["ITEM.LOCK", self._key, self._hold_ms, "WAIT", wait_ms, "CREATE"]
            [[data, handle]] = self._cluster.request(lock)
            try:
                return self._occupy(data, handle)
            finally:
                if self._handle is None:
                    self._release(handle)
        except Conflict:
            return False
        except CANNOT_STORE as error:
            log.warning("computing a value without the cache: %s", error)
            if isinstance(error, Unavailable):
                self._is_outage = True
                self.found = self._fallback.begin()
            return True

    def store(self, data: bytes) -> None:
        """Stores the result, if the claim was granted and the key has not changed since."""
        if self._is_outage:
            self._fallback.keep(data)
        handle = self._handle
        if handle is None:
            return
        try:
            if self._side_key is not None and not self._replace_stale(self._side_key, handle):
                return
            with suppress(Conflict):
                self._cluster.request(
                    ["SET", self._key, data, "IFEQ", self._placeholder, *self._lifetime, *self._tags],
                    ["ITEM.UNLOCK", self._key, handle],
                )
            self._handle = None
        except Error as error:
            log.warning("a computed value was not stored: %s", error)

    def close(self) -> None:
        """Gives the claim up without blocking, even while another thread is still in `attempt`."""
        self._closed.set()
        self._fallback.close()

    def _occupy(self, data: bytes | None, handle: bytes) -> bool:
        if self._codec.decode(data) is not MISSING:
            self.found = data
            return True
        # An earlier loader with the same tags may only be slow. With one placeholder, either can store.
        prefix = PLACEHOLDER + hashlib.sha256(repr(self._tags).encode()).hexdigest()[:16].encode()
        self._placeholder = data if data and data.startswith(prefix) else prefix + handle
        # The hash tag puts both keys into one partition, so that TAG.DEL comes to them together.
        side_key = b"%b:shoal-loading:{%b}%b" % (self._key, self._key, handle)
        self._side_key = side_key if data is None and self._has_stale_value() else None
        if not self._put_placeholder(self._side_key or self._key, data):
            return False
        self._handle = handle
        threading.Thread(target=self._hold, args=(handle,), name="shoal-claim", daemon=True).start()
        return True

    def _has_stale_value(self) -> bool:
        # The first read may be the one that the server picks for a miss.
        replies = self._cluster.request(["GET", self._key], ["GET", self._key])
        return any(self._codec.decode(data) is not MISSING for data in replies)

    def _put_placeholder(self, key: bytes, old: bytes | None) -> bool:
        # Locks are advisory, so somebody may have set the key since it was read.
        unchanged: Command = ["NX"] if old is None else ["IFEQ", old]
        [is_set] = self._cluster.request(
            ["SET", key, self._placeholder, *unchanged, "PX", _PLACEHOLDER_MS, *self._tags]
        )
        return bool(is_set)

    def _replace_stale(self, side_key: bytes, handle: bytes) -> bool:
        """Moves the placeholder to the key itself. False if the key was written or removed meanwhile."""
        renew: Command = ["ITEM.RENEW", self._key, handle, self._hold_ms]
        with suppress(Conflict):
            # Without the lock, leave the key alone: it may have a tombstone by now.
            self._cluster.request(renew)
            if self._put_placeholder(self._key, None):
                # These find any removal up to now, and the placeholder finds later ones.
                _, was_there = self._cluster.request(renew, ["UNLINK", side_key])
                return bool(was_there)
        return False

    def _hold(self, handle: bytes) -> None:
        deadline = time.monotonic() + self.term_s
        # An error reply means that the lock has ended, as when the key was removed.
        with suppress(Error):
            while not self._closed.wait(_RENEW_INTERVAL_S):
                with suppress(Unavailable):
                    _, head = self._cluster.request(
                        ["ITEM.RENEW", self._key, handle, self._hold_ms], read_head(self._key)
                    )
                    # The lock would keep a value that somebody has written from expiring.
                    is_written = head not in (b"", PLACEHOLDER)
                    if is_written or time.monotonic() >= deadline:
                        self._cluster.request(["ITEM.UNLOCK", self._key, handle])
                        break
        self._closed.wait()
        if self._handle is not None:
            self._release(handle)

    def _release(self, handle: bytes) -> None:
        commands: list[Command] = []
        if self._side_key is not None:
            commands.append(["UNLINK", self._side_key])
        if self._placeholder:
            # It expires, because a delete may leave a tombstone, which would drop the key's next write.
            # It keeps its tags for another loader that shares it.
            commands.append(
                ["SET", self._key, self._placeholder, "IFEQ", self._placeholder, "PX", 1, *self._tags]
            )
        # If this fails, the placeholder and the lock run out by themselves.
        with suppress(Error):
            self._cluster.request(*commands, ["ITEM.UNLOCK", self._key, handle])


def read_head(key: bytes) -> Command:
    """Reads just enough of a value to recognise a placeholder."""
    return ["GETRANGE", key, 0, len(PLACEHOLDER) - 1]
