"""Lets the threads and tasks of a process share one computation of a key, called a flight.

Its leader claims the key in the cluster, and the others wait here. They share the leader's exception, but
its value only if the flight began after they asked: an earlier one may predate a removal that they know of.
So they join a second flight, which normally just finds the stored value.
"""

import asyncio
import concurrent.futures
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar

from ._claim import Claim

_POLL_INTERVAL_S = 0.05


class _Flight:
    def __init__(self) -> None:
        self.data: bytes | None = None
        self.error: Exception | None = None
        self.ended: concurrent.futures.Future[None] = concurrent.futures.Future()
        # A running future cannot be cancelled by one of its waiters.
        self.ended.set_running_or_notify_cancel()

    def result(self) -> bytes | None:
        """None if the leader was cancelled or has not finished."""
        if self.error is not None:
            raise self.error
        return self.data


_led: ContextVar[tuple[_Flight, ...]] = ContextVar("shoal_cache_flights", default=())


class Flights:
    def __init__(self) -> None:
        self._flights: dict[bytes, _Flight] = {}

    def compute(self, key: bytes, claim: Claim, load: Callable[[], bytes], wait_s: float) -> bytes:
        deadline = time.monotonic() + wait_s
        has_waited = False
        while _left(deadline):
            flight, is_leader = self._join(key)
            if is_leader:
                with self._leading(key, flight), closing(claim):
                    flight.data = _lead(claim, load, deadline)
                return flight.data
            concurrent.futures.wait([flight.ended], _left(deadline))
            data = flight.result()
            if data is not None and has_waited:
                return data
            has_waited = True
        return load()

    async def acompute(
        self, key: bytes, claim: Claim, load: Callable[[], Awaitable[bytes]], wait_s: float
    ) -> bytes:
        deadline = time.monotonic() + wait_s
        has_waited = False
        while _left(deadline):
            flight, is_leader = self._join(key)
            if is_leader:
                with self._leading(key, flight), closing(claim):
                    flight.data = await _alead(claim, load, deadline)
                return flight.data
            try:
                await asyncio.wait_for(asyncio.wrap_future(flight.ended), _left(deadline))
            except asyncio.TimeoutError:
                break
            data = flight.result()
            if data is not None and has_waited:
                return data
            has_waited = True
        return await load()

    def _join(self, key: bytes) -> tuple[_Flight, bool]:
        new = _Flight()
        flight = self._flights.setdefault(key, new)
        if flight in _led.get():
            raise RuntimeError(f"the loader of {key.decode()!r} asks for its own key")
        return flight, flight is new

    @contextmanager
    def _leading(self, key: bytes, flight: _Flight) -> Iterator[None]:
        token = _led.set((*_led.get(), flight))
        try:
            yield
        except Exception as error:
            flight.error = error
            raise
        finally:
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
