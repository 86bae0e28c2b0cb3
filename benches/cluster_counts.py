#!/usr/bin/env python3
"""Counts what a request costs a cluster with two copies: instructions, and messages between the nodes.

    cluster_counts.py SHOAL                 both, for three nodes; SHOAL should be a release build
    cluster_counts.py SHOAL --nodes 12 --only messages

Fifty connections send in lock step, on the core of the nodes and before them, so every run forms nearly the same
batches. That needs the right to real-time scheduling. Instructions are callgrind's for the workers of all nodes,
without their periodic tasks, and less what else they take in the same time without requests.
Messages are the TCP segments with data on the links.
"""

import argparse
import contextlib
import os
import random
import re
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from instructions import CALLGRIND_TOOL, Client, Node, await_result, free_port, resp

CONNECTIONS = 50
VALUE = "x" * 100
KEYS = [f"key:{number:012}" for number in range(4000)]
FOUND_BYTES = len(f"${len(VALUE)}\r\n{VALUE}\r\n")
CALL = r"::\{closure#\d+\}(?:'\d+)?\ncalls=.*\n\S+ (\d+)"
# A call of a periodic task, with all its instructions. Under callgrind, these tasks take as many as the requests.
PERIODIC = re.compile(
    r"^cfn=shoal::(?:(?:worker::tick|worker::defrag|broadcast::\w+|persistence::jobs)::run|\S+::overdue::keep"
    r"|replication::read_leases::keep::\{closure#0\})" + CALL,
    re.MULTILINE,
)
# The task that renews a read lease also does a participant's part of a transaction, which must count.
TAKING_PART = re.compile(r"^cfn=shoal::server::\w+::take_part" + CALL, re.MULTILINE)
draw = random.Random(1)


class Row(NamedTuple):
    name: str
    request: Callable[[], bytes]
    reply_bytes: int
    depth: int = 1
    rounds: int = 300
    is_spread: bool = False
    is_transaction: bool = False


def get() -> bytes:
    return resp("GET", draw.choice(KEYS))


def put() -> bytes:
    return resp("SET", draw.choice(KEYS), VALUE)


def rare_keys(count: int) -> list[str]:
    """Keys that transactions seldom contend for, and that have no prefix which could become a region."""
    return [f"n{draw.getrandbits(24)}" for _ in range(count)]


def multi(count: int) -> bytes:
    return resp("MULTI") + b"".join(resp("SET", key, "0") for key in rare_keys(count)) + resp("EXEC")


def put_several(count: int) -> bytes:
    return resp("MSET", *(word for key in rare_keys(count) for word in (key, "0")))


def put_each(count: int) -> bytes:
    return b"".join(resp("SET", key, "0") for key in rare_keys(count))


def counting(count: int) -> bytes:
    script = "for _, key in ipairs(KEYS) do redis.call('INCR', key) end return 1"
    return resp("EVAL", script, str(count), *rare_keys(count))


ROWS = [
    Row("GET", get, FOUND_BYTES),
    Row("GET x16", get, FOUND_BYTES, depth=16, rounds=40),
    Row("SET", put, 5),
    Row("SET x16", put, 5, depth=16, rounds=10, is_transaction=True),
    Row("MGET of 20", lambda: resp("MGET", *draw.sample(KEYS, 20)), 5 + 20 * FOUND_BYTES, rounds=60),
    Row(
        "a script on one key",
        lambda: resp("EVAL", "redis.call('INCR', KEYS[1]) return 1", "1", "n" + draw.choice(KEYS)),
        4,
        rounds=100,
    ),
    Row("ten SETs in a pipeline", lambda: put_each(10), 50, rounds=20, is_transaction=True),
    Row("MSET of ten keys", lambda: put_several(10), 5, rounds=20, is_transaction=True),
    Row(
        "MULTI of ten SETs",
        lambda: multi(10),
        10 + 10 * len("+QUEUED\r\n+OK\r\n"),
        rounds=20,
        is_transaction=True,
    ),
    Row("a script on two keys", lambda: counting(2), 4, rounds=40, is_transaction=True),
    Row("a script on 84 keys", lambda: counting(84), 4, rounds=3, is_transaction=True),
    Row("GET, clients on all nodes", get, FOUND_BYTES, is_spread=True),
    Row("SET, clients on all nodes", put, 5, is_spread=True),
]


@contextlib.contextmanager
def ahead_of_the_nodes() -> Iterator[None]:
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    try:
        yield
    finally:
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))


def play(clients: list[Client], row: Row, rounds: int) -> int:
    """Returns the number of requests."""
    for _ in range(rounds):
        with ahead_of_the_nodes():
            for client in clients:
                client.socket.sendall(b"".join(row.request() for _ in range(row.depth)))
        for client in reversed(clients):
            if (replies := client.input.read(row.reply_bytes * row.depth))[:1] not in b"+$*:":
                raise ConnectionError(f"{row.name} gets {replies[:80]!r}")
    return rounds * len(clients) * row.depth


def rest() -> int:
    """Sends no request for a while."""
    time.sleep(2)
    return 0


class Cluster:
    def __init__(self, stack: contextlib.ExitStack, shoal: str, size: int, is_counted: bool) -> None:
        self.link_ports = [free_port() for _ in range(size)]
        self.nodes: list[Node] = []
        self.counted = 0
        options = ["--separate-threads=yes", "--instr-atstart=no", "--compress-strings=no"]
        callgrind = CALLGRIND_TOOL + options if is_counted else None
        for port in self.link_ports:
            directives = ["--cluster-port", str(port), "--cluster-lease-time", "5000", "--save", ""]
            directives += ["--join", f"127.0.0.1:{self.nodes[0].port}"] if self.nodes else []
            self.nodes.append(Node(stack, shoal, directives, callgrind))
            # Otherwise chance decides how many pairs of nodes replicate, and so how large their batches are.
            await_result("the cluster does not settle", lambda: all(map(self.is_settled, self.nodes)))
        self.nodes[0].client.play([(resp("SET", key, VALUE), b"+OK\r\n") for key in KEYS], 100, checks=True)
        if is_counted:
            self.control("--instr=on")

    def is_settled(self, asked: Node) -> bool:
        status = asked.client.ask("CLUSTER", "STATUS")
        serving = len(re.findall(r" up +[1-9]", status))
        return len(self.nodes) == 1 or ("left to do: nothing" in status and serving == len(self.nodes))

    def control(self, order: str) -> None:
        pids = [str(node.process.pid) for node in self.nodes]
        subprocess.run(["callgrind_control", order, *pids], check=True, capture_output=True)

    def instructions(self, row: Row) -> int:
        """Those of the workers so far. The latest ones are counted as for this `row`."""
        self.control("--dump")
        for file in [file for node in self.nodes for file in node.dir.glob("counts.*-*")]:
            text = file.read_text()
            file.unlink()
            if "shoal::worker::tick::" in text:
                self.counted += int(re.findall(r"^(?:totals|summary): (\d+)", text, re.MULTILINE)[-1])
                self.counted -= sum(map(int, PERIODIC.findall(text)))
                if not row.is_transaction:
                    self.counted -= sum(map(int, TAKING_PART.findall(text)))
        return self.counted

    def messages(self, _: Row) -> int:
        ports = " or ".join(f"sport = :{port} or dport = :{port}" for port in self.link_ports)
        sockets = subprocess.check_output(["ss", "-tinH", ports], text=True)
        return sum(map(int, re.findall(r"data_segs_out:(\d+)", sockets)))

    def per_request(self, row: Row, count: Callable[[Row], int]) -> float:
        def during(work: Callable[[], int]) -> tuple[int, int, float]:
            before, began = count(row), time.monotonic()
            requests = work()
            return count(row) - before, requests, time.monotonic() - began

        asked = self.nodes if row.is_spread else self.nodes[:1]
        clients = [Client(asked[at % len(asked)].port) for at in range(CONNECTIONS)]
        play(clients, row, 5)
        idle, _, idle_s = during(rest)
        busy, requests, busy_s = during(lambda: play(clients, row, row.rounds))
        return (busy - idle * busy_s / idle_s) / requests


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("shoal", type=Path)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--only", choices=["instructions", "messages"])
    options = parser.parse_args()
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    for what, digits in [("messages", 3), ("instructions", 0)]:
        if options.only in (None, what):
            with contextlib.ExitStack() as stack:
                cluster = Cluster(stack, str(options.shoal.resolve()), options.nodes, what == "instructions")
                count = cluster.instructions if what == "instructions" else cluster.messages
                for row in ROWS:
                    print(f"{cluster.per_request(row, count):10.{digits}f} {what}  {row.name}", flush=True)


if __name__ == "__main__":
    main()
