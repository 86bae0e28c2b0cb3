"""The forms of a value: the caller's object, the server's bytes, and the near cache's snapshot."""

import json
import marshal
import pickle
import re
from collections.abc import Callable
from typing import Any, Final, Protocol

from ._errors import log

MISSING: Final = sentinel("MISSING")
"""Stands for no value, as None is a value."""

PLACEHOLDER: Final = b"\xffshoal-loading:"
"""How a key's bytes begin while its value is being computed. Such a key counts as missing."""

type Snapshot = tuple[Callable[[Any], Any] | None, Any]
"""A function and the argument from which it makes a copy of a value; or None and an immutable value."""

_IMMUTABLE = frozenset({str, bytes, int, float, bool, type(None)})
_SERVERS_INTEGERS = range(-(2**63), 2**63)
_SURROGATE_PAIR = re.compile("[\ud800-\udbff][\udc00-\udfff]")


class Serializer(Protocol):
    """Anything with `dumps` and `loads`, such as the modules json and pickle."""

    def dumps(self, value: Any, /) -> bytes | str: ...

    def loads(self, data: bytes, /) -> Any: ...


class Codec:
    def __init__(self, serializer: Serializer) -> None:
        if not (hasattr(serializer, "dumps") and hasattr(serializer, "loads")):
            raise TypeError(f"a serializer needs dumps and loads, like the module pickle; got {serializer!r}")
        self.serializer = serializer

    def encode(self, value: object) -> bytes:
        data = self.serializer.dumps(value)
        if self.serializer is json:
            _check_json(value)
        if isinstance(data, str):
            return data.encode()
        if data.startswith(PLACEHOLDER):
            raise ValueError(f"a serialized value must not begin with {PLACEHOLDER!r}")
        return data

    def encode_counter(self, number: object) -> bytes:
        """As `encode`, but a pickle of an integer becomes digits, to which the server can add.

        Other integers stay pickles, which workers with an earlier version of this package can read.
        """
        if self.serializer is pickle and type(number) is int and number in _SERVERS_INTEGERS:
            return b"%d" % number
        return self.encode(number)

    def loads(self, data: bytes) -> Any:
        if self.serializer is pickle and data.removeprefix(b"-").isdigit():
            return int(data)
        return self.serializer.loads(data)

    def is_decimal(self, number: object) -> bool:
        """Whether `number` is an integer that a counter stores as the server's commands write it."""
        return type(number) is int and self.encode_counter(number) == b"%d" % number

    def decode(self, data: bytes | None) -> Any:
        """The value, or MISSING. Unreadable data is a miss, so that a deployment may change its classes."""
        if data is None or data.startswith(PLACEHOLDER):
            return MISSING
        try:
            return self.loads(data)
        except Exception as error:
            log.warning("a cached value is unreadable and counts as missing: %s", error)
            return MISSING

    def snapshot(self, value: Any, data: bytes) -> Snapshot:
        """The cheapest form of a decoded value that no caller can change."""
        if type(value) in _IMMUTABLE:
            return None, value
        if self.serializer is json:
            # marshal knows all of JSON's types and loads faster. These bytes never leave the process.
            return marshal.loads, marshal.dumps(value)
        return self.serializer.loads, data


def _check_json(value: object) -> None:
    """Raises TypeError if JSON would read back something else. `value` must have no cycle."""
    left: list[Any] = [value]
    while left:
        part = left.pop()
        if type(part) is dict:
            for key in part:
                if type(key) is not str:
                    raise _changed(f"a key of type {type(key).__name__} into a str")
            left += part
            left += part.values()
        elif type(part) is list:
            left += part
        elif type(part) is str:
            if not part.isascii() and _SURROGATE_PAIR.search(part):
                raise _changed("two surrogates into one character")
        elif type(part) not in _IMMUTABLE:
            raise _changed(f"a value of type {type(part).__name__} into another type")


def _changed(how: str) -> TypeError:
    return TypeError(f"JSON would turn {how}; convert it, or open the cache with serializer=pickle")
