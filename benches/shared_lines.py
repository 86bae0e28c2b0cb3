#!/usr/bin/env python3
"""Checks that common requests store to no cache line that all workers of a node write: one would limit it on many cores.

A node with two workers runs under a valgrind tool (shared_lines.c). Clients of the two take turns, each with
partitions of its own. A line that then passes between the workers with every few requests is reported, with the code
that writes it. The check proves itself on clients that use the same key. SHOAL must be an optimised build with
symbols: in a slower one, timers fire as often as requests come.
"""

import argparse
import binascii
import contextlib
import hashlib
import itertools
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from instructions import (
    VALUE,
    Client,
    Node,
    await_result,
    bulk,
    free_port,
    memcached_get,
    memcached_set,
    resp,
)

# The allocator reports every 8 KB.
MAX_MOVES_PER_REQUEST = 0.1
# Housekeeping takes a partition's lines ten times a second, and a request takes them back, however few requests there are.
MAX_MOVES_PER_SECOND = 25
KEYS = 48
ROUNDS = 8
# So many clients in a row get the same worker.
CLIENTS_PER_WORKER = 4
TOOL = "shared-lines"
# A worker calls the log's writer at most twice for each write to the file. Here each request is such a write; under load
# hundreds share one.
CALLS_WRITER = re.compile("Log>::order|Condvar>::notify_one")

WATCHING = [f"--tool={TOOL}", "--log-file=lines", "--quiet", "--fair-sched=yes"]

OK = b"+OK\r\n"
LONG_VALUE = "x" * 10_000
WIDTH = 20
SCRIPT = "redis.call('SET', KEYS[1], ARGV[1]) return redis.call('SET', KEYS[2], ARGV[1])"
DIGEST = hashlib.sha1(SCRIPT.encode()).hexdigest()
# The second key of a transaction. It is odd, as a client's keys alternate between the nodes.
PARTNER = KEYS // 2 + 1
SERIALS = itertools.count()

# Makes a request and its reply from the keys of a client, which begin with another one each time.
Exchange = Callable[[list[str]], tuple[bytes, bytes]]
# The name of a load, and the lines that it shares.
Finding = tuple[str, list[str]]


def set_new(keys: list[str], value: str = VALUE) -> tuple[bytes, bytes]:
    return resp("SET", f"{{{keys[0]}}}{next(SERIALS)}", value), OK


def get_many(keys: list[str]) -> tuple[bytes, bytes]:
    return resp("MGET", *keys[:WIDTH]), b"*%d\r\n" % WIDTH + WIDTH * bulk(VALUE)


def set_many(keys: list[str]) -> tuple[bytes, bytes]:
    return resp("MSET", *(word for key in keys[:WIDTH] for word in (key, VALUE))), OK


def multi(first: bytes, second: bytes, replies: bytes) -> tuple[bytes, bytes]:
    return resp("MULTI") + first + second + resp("EXEC"), OK + 2 * b"+QUEUED\r\n" + b"*2\r\n" + replies


SINGLE: dict[str, Exchange] = {
    "SET": lambda keys: (resp("SET", keys[0], VALUE), OK),
    "GET": lambda keys: (resp("GET", keys[0]), bulk(VALUE)),
    "memcached set": lambda keys: memcached_set(keys[0]),
    "memcached get": lambda keys: memcached_get(keys[0]),
}
LONG: dict[str, Exchange] = {
    "SET of 10 KB": lambda keys: (resp("SET", keys[0], LONG_VALUE), OK),
    "GET of 10 KB": lambda keys: (resp("GET", keys[0]), bulk(LONG_VALUE)),
}
COMMON: dict[str, Exchange] = {**SINGLE, **LONG, "MGET": get_many, "SET of a new key": set_new}
EVICTING: dict[str, Exchange] = {"SET of 1 KB": lambda keys: set_new(keys, "x" * 1000)}
TRANSACTIONS: dict[str, Exchange] = {
    "transaction of SETs": lambda keys: multi(
        resp("SET", keys[0], VALUE), resp("SET", keys[PARTNER], VALUE), 2 * OK
    ),
    "transaction of GETs": lambda keys: multi(
        resp("GET", keys[0]), resp("GET", keys[PARTNER]), 2 * bulk(VALUE)
    ),
    "transaction of a script": lambda keys: (resp("EVALSHA", DIGEST, "2", keys[0], keys[PARTNER], VALUE), OK),
}
# The directives of nodes outside a cluster, and their loads.
NODES: dict[str, tuple[list[str], dict[str, Exchange]]] = {
    "alone": ([], {**COMMON, "MSET": set_many}),
    "with the log": (["--appendonly", "yes"], SINGLE),
    "below maxmemory": (["--maxmemory", "1gb", "--maxmemory-policy", "allkeys-adaptive"], COMMON),
    "in a named cache": (["--cache", "pages db=0 maxmemory=1gb policy=allkeys-adaptive"], COMMON),
    # The clock of the policy takes a fixed number of steps per turnover, so a smaller cache would move its line more often.
    "in a full cache": (["--maxmemory", "16mb", "--maxmemory-policy", "allkeys-adaptive"], EVICTING),
    "in a full named cache": (["--cache", "pages db=0 maxmemory=16mb policy=allkeys-adaptive"], EVICTING),
}
# The parts that the watched one of two nodes plays: which node has the clients, which have the keys, and the loads.
ROLES: dict[str, tuple[str, list[str], dict[str, Exchange]]] = {
    "at its primary": ("watched", ["watched"], COMMON),
    "forwarded to another node": ("watched", ["other"], COMMON),
    "forwarded from another node": ("other", ["watched"], COMMON),
    "at its replica": ("other", ["other"], COMMON),
    "at its coordinator": ("watched", ["watched", "other"], TRANSACTIONS),
    "at a participant": ("other", ["watched", "other"], TRANSACTIONS),
}


def build_tool(directory: Path) -> None:
    """Builds the tool as valgrind builds its own, and has valgrind look for it there."""

    def ask(*options: str) -> list[str]:
        return subprocess.check_output(["pkg-config", *options, "valgrind"], text=True).split()

    (arch,), (address,) = ask("--variable=arch"), ask("--variable=valt_load_address")
    defined = [f"-D{name}=1" for name in (f"VGA_{arch}", "VGO_linux", f"VGP_{arch}_linux")]
    flags = [
        "-std=gnu23",
        "-O2",
        "-Wall",
        "-Werror",
        "-fno-stack-protector",
        "-fno-builtin",
        "-fno-pie",
        "-no-pie",
        "-static",
    ]
    flags += ["-nodefaultlibs", "-nostartfiles", "-u", "_start", f"-Wl,-Ttext-segment={address}"]
    source, tool = Path(__file__).with_suffix(".c"), directory / f"{TOOL}-{arch}-linux"
    libraries = [*ask("--cflags", "--libs"), f"-lgcc-sup-{arch}-linux"]
    subprocess.run(["cc", *defined, *flags, "-o", str(tool), str(source), *libraries], check=True)
    preloaded = f"vgpreload_core-{arch}-linux.so"
    (directory / preloaded).symlink_to(next(Path("/usr").glob(f"lib*/valgrind/{preloaded}")))
    os.environ["VALGRIND_LIB"] = str(directory)


def two_workers(node: Node) -> dict[str, list[Client]]:
    """Clients for each protocol, of a node that has only its own yet. The first and the last have different workers."""
    await_result("a node goes on loading", lambda: "\nloading:0" in node.client.ask("INFO", "persistence"))
    of_redis, of_memcached = [node.client], []
    # Each sends a request, as the next one must not be accepted before it.
    for _ in range(CLIENTS_PER_WORKER):
        of_redis.append(Client(node.port))
        of_redis[-1].ask("PING")
    for _ in range(CLIENTS_PER_WORKER + 1):
        of_memcached.append(Client(node.memcached_port))
        of_memcached[-1].play([(b"mn\r\n", b"MN\r\n")], 1, checks=True)
    return {"redis": of_redis, "memcached": of_memcached}


def shared(watched: Node, clients: list[Client], exchange: Exchange, keys: list[list[str]]) -> list[str]:
    """The lines of `watched` that pass between its workers while the first and the last client use their `keys`."""
    turns = [
        (client, own[first:] + own[:first])
        for first in range(KEYS)
        for client, own in zip(clients[::CLIENTS_PER_WORKER], keys, strict=True)
    ]
    for rounds in (1, ROUNDS):
        began = time.monotonic()
        for client, own in turns * rounds:
            client.play([exchange(own)], 1, checks=True)
        watched.client.ask("ECHO", "mark")
    allowed = max(
        MAX_MOVES_PER_REQUEST, MAX_MOVES_PER_SECOND * (time.monotonic() - began) / (len(turns) * ROUNDS)
    )
    # A line that both workers write moves once per request.
    if allowed > 0.75:
        raise RuntimeError("the node is too slow to tell requests from timers")
    rows = [row.split("\t") for row in (watched.dir / "lines").read_text().split("mark\n")[-2].splitlines()]
    moved = [(int(moves) / (len(turns) * ROUNDS), stack) for moves, *stack in rows]
    return [
        f"{share:.2f} per request: {' < '.join(stack)}"
        for share, stack in moved
        if share > allowed and not any(map(CALLS_WRITER.search, stack))
    ]


def keys_of(slots: list[range]) -> list[list[str]]:
    """Keys in these slots for two clients, which have no partition in common."""
    found: list[list[str]] = [[], []]
    partitions = sorted({slot // 64 for some in slots for slot in some})
    for key in (f"key:{number}" for number in range(100 * KEYS)):
        slot = binascii.crc_hqx(key.encode(), 0) % 16384
        if any(slot in some for some in slots):
            found[partitions.index(slot // 64) % 2].append(key)
    return [some[:KEYS] for some in found]


def slots_of(node: Node) -> list[range]:
    return [
        range(int(first), int(last) + 1)
        for _, slots, _, (primary, *_) in node.client.ask("CLUSTER", "PARTITIONS")
        if int(primary[primary.index("port") + 1]) == node.port
        for first, last in zip(slots[::2], slots[1::2], strict=True)
    ]


def figure(node: Node, name: str) -> int:
    return int(re.findall(rf"\n{name}:(\d+)", node.client.ask("INFO", "everything"))[0])


def chosen(loads: dict[str, Exchange], place: str, only: str) -> dict[str, Exchange]:
    return {name: exchange for load, exchange in loads.items() if only in (name := f"{load} {place}")}


def measure(
    watched: Node, clients: dict[str, list[Client]], name: str, exchange: Exchange, keys: list[list[str]]
) -> Finding:
    """Stores the keys, each through the worker that will use it, and runs a load."""
    value = LONG_VALUE if exchange in LONG.values() else VALUE
    for client, own in zip(clients["redis"][::CLIENTS_PER_WORKER], keys, strict=True):
        client.play([(resp("SET", key, value), OK) for key in own], 1, checks=True)
    protocol = "memcached" if name.startswith("memcached") else "redis"
    return name, shared(watched, clients[protocol], exchange, keys)


def fill(node: Node, clients: list[Client], exchange: Exchange, keys: list[list[str]]) -> None:
    """Writes through both workers until the node evicts."""
    for _ in range(1000):
        for client, own in zip(clients[::CLIENTS_PER_WORKER], keys, strict=True):
            client.play([exchange([key]) for key in own], KEYS, checks=True)
        if figure(node, "evicted_keys"):
            return
    raise RuntimeError("the cache does not become full")


def on_one_node(shoal: str, only: str) -> Iterator[Finding]:
    keys = keys_of([range(16384)])
    for place, (directives, loads) in NODES.items():
        if not chosen(loads, place, only):
            continue
        with contextlib.ExitStack() as stack:
            node = Node(stack, shoal, ["--workers", "2", *directives], WATCHING)
            clients = two_workers(node)
            for name, exchange in chosen(loads, place, only).items():
                if loads is EVICTING:
                    fill(node, clients["redis"], exchange, keys)
                yield measure(node, clients, name, exchange, keys)
            prove(node, clients, "one")


def prove(node: Node, clients: dict[str, list[Client]], key: str) -> None:
    for protocol, load in [("redis", "SET"), ("memcached", "memcached set")]:
        if not shared(node, clients[protocol], SINGLE[load], [[key]] * 2):
            raise RuntimeError("the tool does not see two workers write one key")


def in_a_cluster(shoal: str, only: str) -> Iterator[Finding]:
    if not any(chosen(loads, role, only) for role, (_, _, loads) in ROLES.items()):
        return
    with contextlib.ExitStack() as stack:

        def member(directives: list[str], options: list[str] | None) -> Node:
            cluster = ["--workers", "2", "--cluster-port", str(free_port()), "--cluster-lease-time", "5000"]
            # The keys of the transactions recur, and must fit no region. `region-auto no` would also skip their tallies.
            cluster += ["--region-max-size", "1"]
            # Under so light a load, all clients would move to one worker.
            return Node(stack, shoal, [*cluster, "--gather-clients", "no", *directives], options)

        def is_settled(asked: Node) -> bool:
            status = asked.client.ask("CLUSTER", "STATUS")
            return "left to do: nothing" in status and len(re.findall(r" up +128 +128 ", status)) == 2

        other = member([], None)
        node = member(["--join", f"127.0.0.1:{other.port}"], WATCHING)
        await_result("the cluster does not settle", lambda: is_settled(other) and is_settled(node))
        nodes = {"watched": node, "other": other}
        clients = {which: two_workers(asked) for which, asked in nodes.items()}
        node.client.ask("SCRIPT", "LOAD", SCRIPT)
        _, read_from = node.client.ask("CONFIG", "GET", "read-from")
        for role, (asked, primaries, loads) in ROLES.items():
            served = [keys_of(slots_of(nodes[primary])) for primary in primaries]
            keys = [[served[at % len(served)][client][at] for at in range(KEYS)] for client in (0, 1)]
            for name, exchange in chosen(loads, role, only).items():
                # Each node has a copy of all keys, and would answer a transaction of GETs from that. The read leases of earlier
                # loads must end too: each renewal waits for the unsent commits in all lanes, at a pace of its own.
                nodes[asked].client.ask(
                    "CONFIG", "SET", "read-from", "primary" if loads is TRANSACTIONS else read_from
                )
                before = figure(nodes[asked], "shoal_transactions_locked")
                yield measure(node, clients[asked], name, exchange, keys)
                distributed = figure(nodes[asked], "shoal_transactions_locked") - before
                if loads is TRANSACTIONS and distributed < 2 * KEYS * ROUNDS:
                    raise RuntimeError(f"{name}: only {distributed} were distributed")
        prove(node, clients["watched"], keys_of(slots_of(node))[0][0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("shoal", metavar="SHOAL", type=Path)
    parser.add_argument("--only", metavar="TEXT", default="", help="only the loads whose names contain TEXT")
    options = parser.parse_args()
    counts = []
    with tempfile.TemporaryDirectory() as directory:
        build_tool(Path(directory))
        for findings in (on_one_node, in_a_cluster):
            for name, lines in findings(str(options.shoal.resolve()), options.only):
                print(f"{len(lines)} shared lines  {name}", *lines, sep="\n    ", flush=True)
                counts.append(len(lines))
    if not counts:
        parser.error(f"no load has {options.only!r} in its name")
    sys.exit(1 if any(counts) else 0)


if __name__ == "__main__":
    main()
