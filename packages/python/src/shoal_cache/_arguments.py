"""Checks and conversions of what users pass in: durations, sizes and tags."""

import math
import re
from collections.abc import Iterable
from datetime import timedelta

type Duration = float | timedelta
"""A number counts in seconds."""

# As in the server's directives.
_UNITS = {"": 1, "b": 1, "k": 10**3, "kb": 2**10, "m": 10**6, "mb": 2**20, "g": 10**9, "gb": 2**30}


def to_seconds(name: str, duration: Duration) -> float:
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not isinstance(seconds, int | float):
        raise TypeError(f"{name} must be a number of seconds or a timedelta, not {duration!r}")
    if not 0 < seconds < math.inf:
        raise ValueError(f"{name} must be positive and finite, not {duration!r}")
    return seconds


def to_ms(name: str, duration: Duration) -> int:
    return math.ceil(to_seconds(name, duration) * 1000)


def to_bytes(name: str, size: int | str) -> int:
    match = re.fullmatch(r"(\d+) ?([kmg]?b?)", str(size).lower())
    if match is None:
        raise ValueError(f"{name} must be a number of bytes or a size such as '64mb', not {size!r}")
    return int(match[1]) * _UNITS[match[2]]


def to_tags(tags: Iterable[str]) -> list[bytes]:
    if isinstance(tags, str):
        raise TypeError(f"tags must be a list of strings, such as [{tags!r}]")
    encoded = []
    for tag in tags:
        if not isinstance(tag, str):
            raise TypeError(f"a tag must be a str, not {tag!r}")
        encoded.append(tag.encode())
    return encoded
