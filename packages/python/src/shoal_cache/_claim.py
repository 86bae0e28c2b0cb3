"""The right to compute a key's value, which one caller in the whole cluster has at a time.

The caller takes the key's lock. That is short, so that others soon take over from a process that dies, and
a thread renews it. Before the loader runs, the key gets a unique placeholder with the tags of the coming
value, and the result replaces only that placeholder. So any write or removal during the load, by any
client and also by tag, keeps the outdated result out. The lock alone would not: TAG.DEL skips missing keys.
"""

import threading
from contextlib import suppress

from ._cluster import Cluster
from ._codec import MISSING, PLACEHOLDER, Codec
from ._connection import Command
from ._errors import Conflict, Error, OutOfMemory, Unavailable, log

_RENEW_INTERVAL_S = 0.5
# A locked key does not expire, so this only limits how long a dead process's placeholder remains.
_PLACEHOLDER_MS = 60_000


class Claim:
    def __init__(self, cluster: Cluster, codec: Codec, key: bytes, lifetime: Command, tags: Command) -> None:
        self.found: bytes | None = None
        """The value that another caller has stored, if `attempt` came upon one."""
        self._cluster = cluster
        self._codec = codec
        self._key = key
        self._lifetime = lifetime
        self._tags = tags
        # The lock must outlast a renewal that times out at one node and is slow at the next.
        self._hold_ms = int(2000 * (cluster.timeout + _RENEW_INTERVAL_S))
        self._handle: bytes | None = None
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
        except (Unavailable, OutOfMemory) as error:
            log.warning("computing a value without the cache: %s", error)
            return True

    def store(self, data: bytes) -> None:
        """Stores the result, if the claim was granted and the key has not changed since."""
        if self._handle is None:
            return
        try:
            with suppress(Conflict):
                self._cluster.request(
                    [
                        "SET",
                        self._key,
                        data,
                        "IFEQ",
                        PLACEHOLDER + self._handle,
                        *self._lifetime,
                        *self._tags,
                    ],
                    ["ITEM.UNLOCK", self._key, self._handle],
                )
            self._handle = None
        except Error as error:
            log.warning("a computed value was not stored: %s", error)

    def close(self) -> None:
        """Gives the claim up without blocking, even while another thread is still in `attempt`."""
        self._closed.set()

    def _occupy(self, data: bytes | None, handle: bytes) -> bool:
        if self._codec.decode(data) is not MISSING:
            self.found = data
            return True
        # Locks are advisory, so somebody may have set the key since it was read.
        unchanged: Command = ["NX"] if data is None else ["IFEQ", data]
        [is_set] = self._cluster.request(
            ["SET", self._key, PLACEHOLDER + handle, *unchanged, "PX", _PLACEHOLDER_MS, *self._tags]
        )
        if is_set:
            self._handle = handle
            threading.Thread(target=self._hold, args=(handle,), name="shoal-claim", daemon=True).start()
        return bool(is_set)

    def _hold(self, handle: bytes) -> None:
        # An error reply means that the lock has ended, as when the key was removed.
        with suppress(Error):
            while not self._closed.wait(_RENEW_INTERVAL_S):
                with suppress(Unavailable):
                    self._cluster.request(["ITEM.RENEW", self._key, handle, self._hold_ms])
        self._closed.wait()
        if self._handle is not None:
            self._release(handle)

    def _release(self, handle: bytes) -> None:
        # If this fails, the placeholder and the lock run out by themselves.
        with suppress(Error):
            self._cluster.request(
                ["DELIFEQ", self._key, PLACEHOLDER + handle], ["ITEM.UNLOCK", self._key, handle]
            )
