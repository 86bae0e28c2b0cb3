"""The decorator behind `Cache.cached`, and the keys that it derives from arguments."""

import functools
import hashlib
import inspect
from annotationlib import Format
from collections.abc import Callable, Iterable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from typing import Any, Protocol, overload
from uuid import UUID

from ._arguments import Duration

# It imports this module.
lazy from ._cache import Cache

_PLAIN = (type(None), int, float, str, bytes, date, datetime, time, timedelta, Decimal, UUID, Enum, PurePath)


class Cached[**P, R](Protocol):
    """A function whose results are cached."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R: ...

    def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Deletes the result for these arguments, which for a method include the instance."""

    @overload
    def __get__(self, instance: None, owner: type, /) -> Cached[P, R]: ...

    @overload
    def __get__(self, instance: object, owner: type, /) -> Callable[..., R]: ...


def decorate(
    cache: Cache,
    function: Callable[..., Any],
    key: Callable[..., str] | None,
    tags: Callable[..., Iterable[str]],
    ttl: Duration | None,
    wait: Duration,
) -> Any:
    key_of = key or _default_key(function, cache._closure_names)

    def run(compute: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        loader = functools.partial(function, *args, **kwargs)
        return compute(key_of(*args, **kwargs), loader, ttl=ttl, tags=tags(*args, **kwargs), wait=wait)

    def call(*args: Any, **kwargs: Any) -> Any:
        return run(cache.get_or_compute, args, kwargs)

    async def acall(*args: Any, **kwargs: Any) -> Any:
        return await run(cache.aget_or_compute, args, kwargs)

    wrapper: Any = functools.wraps(function)(acall if inspect.iscoroutinefunction(function) else call)
    wrapper.invalidate = lambda *args, **kwargs: cache.delete(key_of(*args, **kwargs))
    return wrapper


def _default_key(function: Callable[..., Any], closure_names: set[str]) -> Callable[..., str]:
    if inspect.ismethod(function) or getattr(function, "__name__", "<lambda>") == "<lambda>":
        raise TypeError(f"no name identifies {function!r}; pass key= to cached()")
    name = f"{function.__module__}.{function.__qualname__}"
    # Closures of one name differ in what they have captured, and would get each other's results.
    if "<locals>" in name:
        if name in closure_names:
            raise TypeError(f"another cached function is also named {name}; pass key= to cached()")
        closure_names.add(name)
    # Annotations may name what is not defined yet, or only for a type checker.
    signature = inspect.signature(function, annotation_format=Format.FORWARDREF)

    def key(*args: Any, **kwargs: Any) -> str:
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return f"{name}:{hashlib.sha256(_canonical(bound.arguments).encode()).hexdigest()[:32]}"

    return key


def _canonical(value: object) -> str:
    """A text that is the same in every process. Most objects' repr() is either ambiguous or an address."""
    if isinstance(value, _PLAIN):
        return repr(value)
    if isinstance(value, list | tuple):
        parts = [_canonical(item) for item in value]
    elif isinstance(value, set | frozenset):
        parts = sorted(_canonical(item) for item in value)
    elif isinstance(value, dict | frozendict):
        parts = sorted(_canonical(item) for item in value.items())
    else:
        raise TypeError(f"cannot make a key from an argument of type {type(value).__name__}; pass key=")
    return f"{type(value).__name__}({','.join(parts)})"
