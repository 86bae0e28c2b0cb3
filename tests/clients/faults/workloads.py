"""Paced work for each feature of a library, and what must hold of it through a fault.

A workload has steps, each of which a thread repeats. A step returns whether it has got ahead. Errors are allowed, as a request
may or may not have run when its connection is lost. Wrong results are not.
"""

import itertools
import random
import threading
import time
from functools import partial

import redis
import stage
from drivers import Connection, LibraryError

PACE_S = 0.4
# How long the drivers take a lock for.
LEASE_S = 8
# Each node has some of so many keys.
KEYS = 12
STREAK = 6


def eventually(holds, what):
    """For conditions that are too costly to ask as often as stage.eventually does."""
    stage.eventually(lambda: holds() or time.sleep(PACE_S), what)


class Loop(threading.Thread):
    """Repeats a step, and records how that goes."""

    def __init__(self, step):
        super().__init__(daemon=True)
        self.step = step
        self.is_over = threading.Event()
        self.successes = []
        self.failed_at = 0
        self.errors = []
        self.violations = []

    def run(self):
        while not self.is_over.wait(PACE_S):
            try:
                if self.step():
                    self.successes.append(time.monotonic())
            except (LibraryError, redis.RedisError, redis.exceptions.RedisClusterException) as error:
                self.errors.append(str(error))
                self.failed_at = time.monotonic()
            except AssertionError as violation:
                self.violations.append(str(violation))

    def works_since(self, instant):
        """One success may be luck, with a key of another node. So this takes several, without an error between them."""
        return len(self.successes) >= STREAK and self.successes[-STREAK] > max(instant, self.failed_at)

    def longest_wait_s(self, since):
        times = [since, *(at for at in self.successes if at > since)]
        return max((later - earlier for earlier, later in itertools.pairwise(times)), default=0)


class Workload:
    def __init__(self, client, feature, key, bystander):
        """`bystander` is a client of redis-py, whose own node is spared."""
        self.client = client
        self.feature = feature
        self.key = key
        self.bystander = bystander
        self.numbers = itertools.count(1)
        self.call = self.connect()
        self.loops = [Loop(step) for step in self.prepare()]

    def __str__(self):
        return f"{self.client} {self.feature}"

    def connect(self, instance=0):
        connection = Connection(self.client, instance)
        return lambda verb, *arguments: connection.call(f"{self.feature}.{verb}", *arguments)

    def prepare(self):
        """Returns the steps."""
        raise NotImplementedError

    def verify(self):
        """Checks the outcome, once the steps have ended."""


class Writes(Workload):
    """No acknowledged write is lost, and each can be read at once."""

    def prepare(self):
        self.acknowledged = []
        return [self.write]

    def write(self):
        number = next(self.numbers)
        self.call("set", f"{self.key}:{number}", number)
        self.acknowledged.append(number)
        assert self.has(number), f"write {number} is not read back"
        return True

    def has(self, number):
        return self.call("get", f"{self.key}:{number}") == str(number)

    def verify(self):
        lost = [number for number in self.acknowledged if not self.has(number)]
        assert not lost, f"lost writes: {lost}"


class Counter(Workload):
    """No count is handed out twice."""

    def prepare(self):
        self.counts = [0] * KEYS
        return [self.count]

    def count(self):
        index = next(self.numbers) % KEYS
        before = self.counts[index]
        self.counts[index] = int(self.call("next", f"{self.key}:{index}"))
        assert self.counts[index] > before, f"counted {self.counts[index]} after {before}"
        return True


class Locks(Workload):
    """Two threads contend for a lock, and never hold it at once."""

    def prepare(self):
        self.holds = []
        return [partial(self.contend, self.connect(), token) for token in ("ann", "bob")]

    def contend(self, call, token):
        # A late request of an earlier turn must not release this one's lock.
        token += str(next(self.numbers))
        asked = time.monotonic()
        if call("lock", self.key, token) != "true":
            # No lock is fair, so it is enough that the other thread gets it.
            return bool(self.holds) and self.holds[-1][1] > asked - 4 * PACE_S
        granted = time.monotonic()
        time.sleep(random.uniform(0, 2 * PACE_S))
        if granted < asked + LEASE_S:
            self.holds.append((granted, min(time.monotonic(), asked + LEASE_S)))
        call("unlock", self.key, token)
        return True

    def verify(self):
        for (_, released), (granted, _) in itertools.pairwise(sorted(self.holds)):
            assert released <= granted, "the lock had two holders"


class HeldLocks(Workload):
    """Locks that were taken before the fault stay taken."""

    def prepare(self):
        for index in range(KEYS):
            assert self.call("hold", f"{self.key}:{index}") == "true", "a free lock is refused"
        return [partial(self.contend, self.connect())]

    def contend(self, call):
        assert call("hold", f"{self.key}:{next(self.numbers) % KEYS}") == "false", "a held lock is granted"
        return True


class Jobs(Workload):
    """Every acknowledged job is taken."""

    def prepare(self):
        self.queue = f"{{{self.key}}}"
        self.acknowledged = set()
        return [self.push, partial(self.connect(), "take", self.queue)]

    def push(self):
        job = str(next(self.numbers))
        self.call("push", self.queue, job)
        self.acknowledged.add(job)
        return True

    def verify(self):
        def are_taken():
            while self.call("take", self.queue):
                pass
            return self.acknowledged <= set(self.call("taken", self.queue).split())

        eventually(are_taken, "all jobs are taken")


class Messages(Workload):
    """The subscriber hears new messages."""

    def prepare(self):
        self.latest = 0
        self.call("subscribe", self.key)
        return [self.publish]

    def publish(self):
        before = self.latest
        self.call("publish", self.key, next(self.numbers))
        self.latest = max(before, int(self.call("heard", self.key) or 0))
        return self.latest > before


class Cache(Workload):
    """A cached key is changed once, and not again until the reader has seen that. So one lost invalidation stops the reader."""

    def prepare(self):
        self.store = self.writer()
        self.written = {f"{self.key}:{index}": 0 for index in range(KEYS)}
        for key in self.written:
            self.store(key, 0)
        self.seen = dict.fromkeys(self.written, -1)
        self.due = dict(self.written)
        self.turns = itertools.cycle(self.written)
        return [self.change, self.read]

    def writer(self):
        return self.bystander.set

    def change(self):
        key = next(self.turns)
        if self.seen[key] >= self.written[key]:
            self.store(key, self.written[key] + 1)
            self.written[key] += 1
        return True

    def read(self):
        # An invalidation takes time, so only the writes before the previous step are due.
        due = self.due
        self.due = dict(self.written)
        for key, value in due.items():
            if self.seen[key] < value:
                self.seen[key] = int(self.call("cached", key) or -1)
        return all(self.seen[key] >= value for key, value in due.items())

    def verify(self):
        def is_fresh():
            return all(int(self.call("cached", key) or -1) >= value for key, value in self.written.items())

        eventually(is_fresh, "the cache has the latest values")
        # A reconnection may have emptied the cache, which then needed no invalidations. Now it has all keys.
        for key in self.written:
            self.written[key] += 1
            self.store(key, self.written[key])
        eventually(is_fresh, "the cache follows further changes")


class SharedCache(Cache):
    """A cache whose invalidations are sent by the library, so a second instance of it has to write."""

    def writer(self):
        return partial(self.connect(instance=1), "change")


# A feature gets the workload of the first of these verbs that it has.
BY_VERB = {
    "set": Writes,
    "next": Counter,
    "lock": Locks,
    "hold": HeldLocks,
    "push": Jobs,
    "subscribe": Messages,
    "change": SharedCache,
    "cached": Cache,
}


def workloads_of(client, prefix, bystander):
    operations = Connection(client).operations
    for feature in sorted({name.split(".")[0] for name in operations if "." in name}):
        kind = next(kind for verb, kind in BY_VERB.items() if f"{feature}.{verb}" in operations)
        yield kind(client, feature, f"{prefix}/{client}/{feature}", bystander)
