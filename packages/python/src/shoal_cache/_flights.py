"""Lets the threads and tasks of a process share one computation of a key, called a flight.

Its leader claims the key in the cluster, and the others wait here. They share the leader's exception, but
its value only if the flight began after they asked: an earlier one may predate a removal that they know of.
So they join a second flight, which normally just finds the stored value.

Django's callers each bring a loader of their own, which may fail for that one request. They are
`independent`: they take over from a leader that has failed, and may ask for a key within its own loader.
"""

import asyncio
import concurrent.futures
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar

from ._claim import Claim

_POLL_INTERVAL_S = 0.05
# After so many leaders have failed, a caller runs its own loader. Taking turns would add up their timeouts.
_MAX_FAILURES = 2


class _Flight:
    def __init__(self, term_s: float) -> None:
        self.term_end = time.monotonic() + term_s
        self.thread = threading.get_ident()
        self.data: bytes | None = None
        self.error: Exception | None = None
        self.ended: concurrent.futures.Future[None] = concurrent.futures.Future()
        # A running future cannot be cancelled by one of its waiters.
        self.ended.set_running_or_notify_cancel()

    def result(self, independent: bool) -> bytes | None:
        """None if the leader was cancelled or has not finished."""
        if self.error is not None and not independent:
            raise self.error
        return self.data


_led: ContextVar[tuple[_Flight, ...]] = ContextVar("shoal_cache_flights", default=())


class Flights:
    def __init__(self, independent: bool) -> None:
        self._independent = independent
        self._flights: dict[bytes, _Flight] = {}
        # Reentrant, as the garbage collector may end an abandoned task's flight at any point.
        self._lock = threading.RLock()

    def compute(self, key: bytes, claim: Claim, load: Callable[[], bytes]) -> bytes:
        deadline = time.monotonic() + claim.wait_s
        has_waited = False
        failures = 0
        while _left(deadline) and failures < _MAX_FAILURES and not self._is_nested(key):
            flight, is_leader = self._join(key, claim.term_s)
            if is_leader:
                with self._leading(key, flight), closing(claim):
                    flight.data = _lead(claim, load, deadline)
                return flight.data
            if flight.thread == threading.get_ident():
                # The leader is a task of this thread, and cannot go on while this call blocks.
                break
            concurrent.futures.wait([flight.ended], _left(deadline))
            data = flight.result(self._independent)
            if data is not None and has_waited:
                return data
            has_waited = True
            failures += flight.error is not None
        return load()

    async def acompute(self, key: bytes, claim: Claim, load: Callable[[], Awaitable[bytes]]) -> bytes:
        deadline = time.monotonic() + claim.wait_s
        has_waited = False
        failures = 0
        while _left(deadline) and failures < _MAX_FAILURES and not self._is_nested(key):
            flight, is_leader = self._join(key, claim.term_s)
            if is_leader:
                with self._leading(key, flight), closing(claim):
                    flight.data = await _alead(claim, load, deadline)
                return flight.data
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.wrap_future(flight.ended), _left(deadline))
            data = flight.result(self._independent)
            if data is not None and has_waited:
                return data
            has_waited = True
            failures += flight.error is not None
        return await load()

    def _is_nested(self, key: bytes) -> bool:
        """Whether the caller is the loader of `key`, and so would wait for itself."""
        is_nested = self._flights.get(key) in _led.get()
        if is_nested and not self._independent:
            raise RuntimeError(f"the loader of {key.decode()!r} asks for its own key")
        return is_nested

    def _join(self, key: bytes, term_s: float) -> tuple[_Flight, bool]:
        with self._lock:
            flight = self._flights.get(key)
            if flight is not None and _left(flight.term_end):
                return flight, False
            flight = self._flights[key] = _Flight(term_s)
            return flight, True

    @contextmanager
    def _leading(self, key: bytes, flight: _Flight) -> Iterator[None]:
        token = _led.set((*_led.get(), flight))
        try:
            yield
        except Exception as error:
            flight.error = error
            raise
        finally:
            with self._lock:
                if self._flights.get(key) is flight:
                    del self._flights[key]
            flight.ended.set_result(None)
            _led.reset(token)


def _lead(claim: Claim, load: Callable[[], bytes], deadline: float) -> bytes:
    while not claim.attempt(_left(deadline)):
        if not _left(deadline):
            return load()
    if claim.found is not None:
        return claim.found
    data = load()
    claim.store(data)
    return data


async def _alead(claim: Claim, load: Callable[[], Awaitable[bytes]], deadline: float) -> bytes:
    # Waiting at the server would tie up the few threads of the loop's executor.
    while not await asyncio.to_thread(claim.attempt, 0):
        if not _left(deadline):
            return await load()
        await asyncio.sleep(_POLL_INTERVAL_S)
    if claim.found is not None:
        return claim.found
    data = await load()
    await asyncio.to_thread(claim.store, data)
    return data


def _left(deadline: float) -> float:
    return max(0, deadline - time.monotonic())
