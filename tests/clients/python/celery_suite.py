"""Celery with three worker processes. Where there are several nodes, each has its broker at one and its results at another."""

import os
import subprocess
import sys
import time
import unittest
from datetime import datetime, timedelta, timezone
from pathlib import Path

import redis
from celery import Celery, chain, chord, group

PORTS = os.environ["PORTS"].split()
WORKERS = ["worker0@test", "worker1@test", "worker2@test"]


def url(at):
    return f"redis://127.0.0.1:{PORTS[at % len(PORTS)]}/3"


# The workers import this module, too.
AT = int(os.environ.get("WORKER", 0))
celery = Celery("celery_suite", broker=url(AT), backend=url(AT + 1))
celery.conf.update(task_acks_late=True, worker_prefetch_multiplier=1)
store = redis.Redis.from_url(url(AT + 2))


@celery.task
def add(a, b):
    return a + b


@celery.task
def total(numbers):
    return sum(numbers)


@celery.task(bind=True, max_retries=3)
def third_time_lucky(self, name):
    if self.request.retries < 2:
        raise self.retry(countdown=0.1)
    return f"{name} after {self.request.retries} retries"


@celery.task
def now():
    return time.time()


@celery.task
def meet(number):
    """Records that it ran, and waits until every worker has such a task."""
    store.rpush("ran", number)
    store.sadd("busy", AT)
    eventually(lambda: store.scard("busy") == len(WORKERS), "every worker has a task")
    return AT


def eventually(holds, what):
    until = time.monotonic() + 60
    while not holds():
        if time.monotonic() > until:
            raise AssertionError(f"never: {what}")
        time.sleep(0.01)


def stop(workers):
    for worker in workers:
        worker.terminate()
    for worker in workers:
        worker.wait(60)


def setUpModule():
    store.flushdb()
    workers = []
    unittest.addModuleCleanup(stop, workers)
    for at, name in enumerate(WORKERS):
        command = f"-m celery -q -A celery_suite worker -n {name} -c 1 --without-mingle --without-gossip".split()
        worker = subprocess.Popen([sys.executable, *command], cwd=Path(__file__).parent, env=os.environ | {"WORKER": str(at)})
        workers.append(worker)
    eventually(lambda: len(celery.control.ping(timeout=0.5, limit=len(WORKERS))) == len(WORKERS), "all workers answer")


class Tasks(unittest.TestCase):
    def tearDown(self):
        eventually(lambda: not store.exists("celery", "unacked", "unacked_index"), "every task is acknowledged")

    def test_tasks_and_results(self):
        results = [add.apply_async((i, i), priority=i % 10) for i in range(30)]
        self.assertEqual([result.get(timeout=60) for result in results], [2 * i for i in range(30)])

    def test_the_workers_share_a_group_and_run_each_task_once(self):
        self.assertEqual(set(group(meet.s(i) for i in range(60))().get(timeout=60)), {0, 1, 2})
        self.assertEqual(sorted(map(int, store.lrange("ran", 0, -1))), list(range(60)))

    def test_chains_and_chords(self):
        self.assertEqual(chain(add.s(1, 2), add.s(10))().get(timeout=60), 13)
        self.assertEqual(chord([add.s(i, 1) for i in range(10)])(total.s()).get(timeout=60), 55)

    def test_retries(self):
        self.assertEqual(third_time_lucky.delay("x").get(timeout=60), "x after 2 retries")

    def test_what_is_due_later_runs_later(self):
        eta = datetime.now(timezone.utc) + timedelta(seconds=0.5)
        self.assertGreaterEqual(now.apply_async(eta=eta).get(timeout=60), eta.timestamp())


if __name__ == "__main__":
    unittest.main()
