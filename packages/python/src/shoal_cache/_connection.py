"""One connection to one node. Only this file knows redis-py."""

import selectors
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import redis
from redis._parsers import _RESP3Parser
from redis.connection import parse_url

from ._errors import AccessDenied, Conflict, Error, OutOfMemory, ReadOnly, Unavailable

type Command = Sequence[bytes | str | int]
type Invalidate = Callable[[list[bytes] | None], None]
"""Drops these keys from a near cache, or all keys."""

# A socket's timeout covers a whole sendall(), so large values are sent in pieces.
_PIECE_BYTES = 1 << 20
_RESERVED_OPTIONS = {"protocol", "decode_responses", "socket_timeout", "socket_connect_timeout"}
# select() fails for descriptors above 1,023, but Windows has nothing else.
_Selector = getattr(selectors, "PollSelector", selectors.SelectSelector)


class Address(NamedTuple):
    host: str
    """For a Unix socket, its path."""
    port: int | None

    def __str__(self) -> str:
        return self.host if self.port is None else f"{self.host}:{self.port}"


class _Invalidation(NamedTuple):
    keys: list[bytes] | None


def parse(url: str) -> tuple[Address, dict[str, Any]]:
    """The address in a URL, and its other parts as options of redis-py."""
    options = parse_url(url)  # type: ignore[no-untyped-call]
    if "path" in options:
        return Address(options.pop("path"), None), options
    if "host" not in options:
        raise ValueError("the URL has no host")
    if urlsplit(url).path.strip("/") and "db" not in options:
        raise ValueError("the path of the URL must be the number of a database")
    return Address(options.pop("host"), options.pop("port", 6379)), options


class Connection:
    """It opens at its first request, and serves one thread at a time. Close it after Unavailable."""

    def __init__(
        self,
        address: Address,
        options: Mapping[str, Any],
        timeout: float,
        invalidate: Invalidate | None = None,
    ) -> None:
        if reserved := _RESERVED_OPTIONS & options.keys():
            raise ValueError(
                f"the cache sets {', '.join(sorted(reserved))} itself; it has the option timeout"
            )
        arguments = {**options, "protocol": 2, "socket_timeout": timeout, "socket_connect_timeout": timeout}
        arguments.update({"path": address.host} if address.port is None else address._asdict())
        if invalidate is not None:
            # Older versions of hiredis cannot tell a push from a reply.
            arguments.update(protocol=3, parser_class=_RESP3Parser)
        self.address = address
        self._redis = arguments.pop("connection_class", redis.Connection)(**arguments)
        self._invalidate = invalidate
        if invalidate is not None:
            # redis-py has no public way to hear of invalidations, so pyproject.toml bounds its version.
            self._redis._parser.set_invalidation_push_handler(lambda push: _Invalidation(push[1]))

    def request(self, *commands: Command) -> list[Any]:
        self.send(commands)
        return self.receive(len(commands))

    def ping(self) -> None:
        """Raises unless the node serves reads."""
        try:
            self.request(["PING"])
        except Error as error:
            # A node that cannot save refuses PING along with the writes.
            if not str(error.__cause__).startswith("MISCONF"):
                raise

    def send(self, commands: Sequence[Command]) -> None:
        with self._translating():
            pieces = [
                memoryview(chunk)[start : start + _PIECE_BYTES]
                for chunk in self._redis.pack_commands(commands)
                for start in range(0, len(chunk), _PIECE_BYTES)
            ]
            self._redis.send_packed_command(pieces, check_health=False)

    def receive(self, count: int) -> list[Any]:
        """Reads all replies before it raises the first error, so that the connection stays usable."""
        replies: list[Any] = []
        with self._translating():
            while len(replies) < count:
                if not isinstance(message := self._read(), _Invalidation):
                    replies.append(message)
            for reply in replies:
                if isinstance(reply, redis.ResponseError):
                    raise reply
        return replies

    def receive_invalidations(self) -> None:
        """Applies those that have arrived. No reply may be due."""
        with self._translating():
            while self._redis.can_read(0):
                self._read()

    def has_input(self, timeout: float = 0) -> bool:
        with self._translating():
            return bool(self._redis.can_read(timeout))

    def is_open(self) -> bool:
        return self._redis._sock is not None

    def selector(self) -> selectors.BaseSelector:
        """Lets a thread wait for input while another one uses the connection."""
        selector: selectors.BaseSelector = _Selector()
        selector.register(self._redis._sock.fileno(), selectors.EVENT_READ)
        return selector

    def close(self) -> None:
        self._redis.disconnect()

    def _read(self) -> Any:
        """The next reply, error reply or invalidation."""
        try:
            if self._invalidate is None:
                return self._redis._parser.read_response()
            # Left to itself, redis-py 6.0 recurses for each push, or with hiredis waits for a reply after it.
            message = self._redis._parser.read_response(push_request=True)
            if isinstance(message, _Invalidation):
                self._invalidate(message.keys)
            return message
        except BaseException:
            self.close()
            raise

    @contextmanager
    def _translating(self) -> Iterator[None]:
        try:
            yield
        except (redis.RedisError, OSError) as error:
            raise _translate(error, self.address) from error


def _translate(error: Exception, address: Address) -> Error:
    message = f"{address}: {error}"
    code = str(error).partition(" ")[0]
    match error:
        case redis.AuthenticationError() | redis.exceptions.NoPermissionError():
            return AccessDenied(message)
        case redis.OutOfMemoryError():
            return OutOfMemory(message)
        case redis.ReadOnlyError():
            return ReadOnly(message)
        case redis.ResponseError() if code == "MISCONF":
            return ReadOnly(message)
        case redis.exceptions.ClusterDownError() | redis.exceptions.TryAgainError():
            return Unavailable(message)
        case redis.exceptions.MovedError():
            return Error(f"{address} has `redirect moved`, but this client needs it to forward requests")
        case redis.ResponseError() if code in {"LOCKED", "NOTLOCKED", "CONFLICT"}:
            return Conflict(message)
        case redis.ResponseError() if code not in {"UNKNOWN", "BUSY", "NOREPLICAS", "CLUSTERDOWN"}:
            return Error(message)
        case _:
            return Unavailable(message)
