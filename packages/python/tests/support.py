"""Helpers for all tests."""

import os
import signal
import subprocess
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import shoal_cache

PATIENCE_S = 60
# Below the 30 s after which near entries expire, which would hide a lost invalidation.
INVALIDATION_S = 15


def start(nodes, **directives):
    # A long lease keeps a loaded machine from causing failovers.
    return shoal_cache.start(nodes=nodes, cluster_lease_time=2000, **directives)


def eventually(condition, seconds=PATIENCE_S):
    deadline = time.monotonic() + seconds
    while True:
        with suppress(shoal_cache.Unavailable):
            if result := condition():
                return result
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.02)


def warm(cache, key, value):
    """Reads a key until the near cache answers with `value`."""

    def is_hit():
        hits = cache.near_stats().hits
        return cache.get(key) == value and cache.near_stats().hits > hits

    eventually(is_hit, INVALIDATION_S)


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


@contextmanager
def silenced(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        tasks = Path(f"/proc/{pid}/task")
        eventually(lambda: all(") T " in stat.read_text() for stat in tasks.glob("*/stat")))
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@contextmanager
def python(code, *arguments, **options):
    command = [sys.executable, "-u", "-c", f"import shoal_cache, sys\n{code}", *arguments]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, **options
    ) as child:
        try:
            yield child
        finally:
            child.kill()


def in_child(function, fork=os.fork):
    pid = fork()
    if pid == 0:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(PATIENCE_S)
        try:
            function()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0


@contextmanager
def loading(cache, key, result, **options):
    """Keeps a loader running during the block. It then returns `result`, or raises it."""
    began = threading.Event()
    may_end = threading.Event()

    def loader():
        began.set()
        may_end.wait()
        if isinstance(result, Exception):
            raise result
        return result

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(cache.get_or_compute, key, loader, **options)
        try:
            assert began.wait(PATIENCE_S)
            yield future
        finally:
            may_end.set()


def never():
    raise AssertionError("the loader must not run")


def lock_waiters(raw):
    return sum(lock[-1] for lock in raw.execute_command("ITEM.LOCKS"))
