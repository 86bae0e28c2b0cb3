"""State that a forked child must not inherit: connections, locks, threads and what depends on them."""

import os
from collections.abc import Callable


class PerProcess[T]:
    """A value that each process creates for itself. Threads may race, so `create` has no side effects.

    It compares process ids, because servers that fork in C, such as uWSGI, may skip Python's fork hooks.
    """

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._values: dict[int, T] = {}

    def get(self) -> T:
        pid = os.getpid()
        try:
            return self._values[pid]
        except KeyError:
            for ancestor in self._values.copy().keys() - {pid}:
                self._values.pop(ancestor, None)
            return self._values.setdefault(pid, self._create())
