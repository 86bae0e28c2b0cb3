"""Requests to a cluster: pooled connections, discovery of nodes, and failover.

Any node answers for all keys, so a client stays with one until that fails. If a request has waited in vain
for every node, further ones fail at once, until a background thread finds a node that answers.
"""

import random
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any

from ._connection import Address, Command, Connection, Invalidate, parse
from ._errors import Error, Unavailable, log
from ._process import PerProcess

_DISCOVERY_INTERVAL_S = 10
_PROBE_INTERVAL_S = 0.25
_MAX_IDLE_CONNECTIONS = 32
_MAX_TIMEOUTS_PER_REQUEST = 3
_MAX_SLOW_REQUEST_S = 120


@dataclass
class _State:
    idle: deque[Connection] = field(default_factory=deque)
    lock: threading.Lock = field(default_factory=threading.Lock)
    outage: str | None = None
    """Why requests fail at once. While it is set, a thread probes the nodes."""


class Cluster:
    def __init__(
        self, urls: Sequence[str], timeout: float, discover: bool, options: Mapping[str, Any]
    ) -> None:
        parsed = [parse(url) for url in urls]
        if not parsed:
            raise ValueError("at least one URL is needed")
        address, url_options = parsed[0]
        if any(other != url_options for _, other in parsed):
            raise ValueError("the URLs may differ only in host and port")
        self.timeout = timeout
        self._options = {**url_options, **options}
        self._seeds = _shuffled([seed for seed, _ in parsed])
        # In order of preference. The list is replaced, never changed, so readers need no lock.
        self._addresses = self._seeds
        self._discovers = discover and address.port is not None
        self._next_discovery = 0.0
        self.is_closed = False
        self._state = PerProcess(_State)
        # Reports bad options now. It opens no socket.
        self.connection(address)

    def connection(self, address: Address, invalidate: Invalidate | None = None) -> Connection:
        return Connection(address, self._options, self.timeout, invalidate)

    def request(self, *commands: Command, repeatable: bool = True, slow: bool = False) -> list[Any]:
        """Sends a pipeline and returns its replies.

        Unless it is `repeatable`, it is sent at most once. A `slow` one may exceed the timeout while its
        node answers other requests.
        """
        was_sent = False

        def attempt(address: Address) -> list[Any]:
            nonlocal was_sent
            connection = self._take(address)
            try:
                if not connection.is_open():
                    connection.ping()
                self.discover(connection)
                was_sent = True
                connection.send(commands)
                if slow:
                    self._await_slow_reply(connection)
                return connection.receive(len(commands))
            except BaseException as error:
                if not is_refusal(error):
                    connection.close()
                raise
            finally:
                self._give_back(connection)

        return self.with_failover(attempt, lambda: repeatable or not was_sent)

    def with_failover[T](
        self, attempt: Callable[[Address], T], may_retry: Callable[[], bool] = lambda: True
    ) -> T:
        """Calls `attempt` for one node after another, as long as it raises Unavailable."""
        if self.is_closed:
            raise Error("the client is closed")
        if outage := self._state.get().outage:
            raise Unavailable(outage)
        began = time.monotonic()
        failures: dict[Address, str] = {}
        while address := next((other for other in self._addresses if other not in failures), None):
            try:
                return attempt(address)
            except Unavailable as error:
                failures[address] = str(error)
                self.demote(address)
                if not may_retry():
                    raise Unavailable(f"the write may or may not have taken effect: {error}") from error
            if time.monotonic() - began >= _MAX_TIMEOUTS_PER_REQUEST * self.timeout:
                break
        reason = f"no node is available ({'; '.join(failures.values())})"
        # Refused connections cost little, so the next request may as well try again.
        if time.monotonic() - began >= self.timeout:
            self._begin_outage(reason)
        raise Unavailable(reason)

    def demote(self, address: Address) -> None:
        """Makes a node that has failed the last choice."""
        with self._state.get().lock:
            self._addresses = sorted(self._addresses, key=lambda other: other == address)
        self._next_discovery = 0
        # Otherwise each of them might cost a timeout, as after a firewall has dropped them all.
        self._close_idle()

    def discover(self, connection: Connection) -> None:
        """Asks for the other nodes, if that is due."""
        if not self._discovers or time.monotonic() < self._next_discovery:
            return
        self._next_discovery = time.monotonic() + _DISCOVERY_INTERVAL_S
        try:
            # Without this name, the node would list the ports for cluster-aware clients, which answer MOVED.
            introduction = ["CLIENT", "SETINFO", "LIB-NAME", "Shoal.Cache.Python"]
            _, table = connection.request(introduction, ["CLUSTER", "NODES"])
        except Unavailable:
            raise
        except Error as error:
            self._discovers = False
            log.warning("only the given URLs are used, as the nodes cannot be listed: %s", error)
            return
        known = [connection.address, *self._seeds, *_other_nodes(table.decode())]
        with self._state.get().lock:
            kept = [address for address in self._addresses if address in known]
            self._addresses = kept + _shuffled([address for address in known if address not in kept])

    def close(self) -> None:
        self.is_closed = True
        self._close_idle()

    def _take(self, address: Address) -> Connection:
        while connection := self._pop_idle():
            # The server may have closed it meanwhile.
            with suppress(Unavailable):
                if connection.address == address and not connection.has_input():
                    return connection
            connection.close()
        return self.connection(address)

    def _give_back(self, connection: Connection) -> None:
        idle = self._state.get().idle
        if connection.is_open() and len(idle) < _MAX_IDLE_CONNECTIONS and not self.is_closed:
            idle.append(connection)
        else:
            connection.close()

    def _pop_idle(self) -> Connection | None:
        try:
            return self._state.get().idle.pop()
        except IndexError:
            return None

    def _close_idle(self) -> None:
        while connection := self._pop_idle():
            connection.close()

    def _await_slow_reply(self, connection: Connection) -> None:
        deadline = time.monotonic() + _MAX_SLOW_REQUEST_S
        while not connection.has_input(self.timeout / 2) and time.monotonic() < deadline:
            if not self._answers(connection.address):
                raise Unavailable(f"{connection.address}: the node has stopped answering")

    def _answers(self, address: Address) -> bool:
        try:
            with closing(self.connection(address)) as connection:
                connection.ping()
        except Error as error:
            return is_refusal(error)
        return True

    def _begin_outage(self, reason: str) -> None:
        state = self._state.get()
        with state.lock:
            if state.outage is None:
                threading.Thread(target=self._probe, name="shoal-probe", daemon=True).start()
                state.outage = reason

    def _probe(self) -> None:
        state = self._state.get()
        try:
            while not self.is_closed and not self._answers(address := self._addresses[0]):
                self.demote(address)
                time.sleep(_PROBE_INTERVAL_S)
        finally:
            with state.lock:
                state.outage = None


def is_refusal(error: BaseException) -> bool:
    """True for an error reply from a working node. After any other error, a reply may be left unread."""
    return isinstance(error, Error) and not isinstance(error, Unavailable)


def _other_nodes(table: str) -> list[Address]:
    """Reads CLUSTER NODES, whose lines begin with `id ip:port@cluster-port[,hostname] flags`."""
    addresses = []
    for line in table.splitlines():
        _, endpoint, flags, *_ = line.split()
        ports, hostname, *_ = f"{endpoint},".split(",")
        ip, _, port = ports.partition("@")[0].rpartition(":")
        # The address by which this node was reached is better than its own, which may be behind NAT.
        if "myself" not in flags and (hostname or ip) and int(port):
            addresses.append(Address(hostname or ip, int(port)))
    return addresses


def _shuffled(addresses: list[Address]) -> list[Address]:
    """Spreads clients over the nodes, without drawing from the application's random generator."""
    distinct = list(set(addresses))
    random.SystemRandom().shuffle(distinct)
    return distinct
