#!/usr/bin/env python3
"""Checks that GET and SET store to no cache line that all workers of a node write: one would limit it on many cores.

    shared_lines.py SHOAL

A node with two workers runs under a valgrind tool (shared_lines.c). Clients of the two take turns, each with
partitions of its own. A line that then passes between the workers with every few requests is reported, with the code
that writes it. The check proves itself on clients that use the same key. SHOAL must be an optimised build with
symbols: in a slower one, timers fire as often as requests come.
"""

import binascii
import contextlib
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from instructions import (
    VALUE,
    Client,
    Node,
    await_result,
    free_port,
    memcached_get,
    memcached_set,
    resp,
)

# Housekeeping visits each partition a few times a second, and the allocator reports every 8 KB.
MAX_MOVES_PER_REQUEST = 0.1
KEYS = 48
ROUNDS = 8
# So many clients in a row get the same worker.
CLIENTS_PER_WORKER = 4
TOOL = "shared-lines"
# A worker calls the log's writer at most twice for each write to the file. Here each request is such a write; under load
# hundreds share one.
CALLS_WRITER = re.compile("Log::order|Condvar::notify_one")

Exchange = Callable[[str], tuple[bytes, bytes]]
EXCHANGES: dict[str, Exchange] = {
    "SET": lambda key: (resp("SET", key, VALUE), b"+OK\r\n"),
    "GET": lambda key: (resp("GET", key), f"${len(VALUE)}\r\n{VALUE}\r\n".encode()),
    "memcached set": memcached_set,
    "memcached get": memcached_get,
}


def build_tool(directory: Path) -> None:
    """Builds the tool as valgrind builds its own, and has valgrind look for it there."""

    def ask(*options: str) -> list[str]:
        return subprocess.check_output(["pkg-config", *options, "valgrind"], text=True).split()

    (arch,), (address,) = ask("--variable=arch"), ask("--variable=valt_load_address")
    defined = [f"-D{name}=1" for name in (f"VGA_{arch}", "VGO_linux", f"VGP_{arch}_linux")]
    flags = [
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
    """Clients for each command, of a node that has only its own yet. The first and the last have different workers."""
    await_result("a node goes on loading", lambda: "\nloading:0" in node.client.ask("INFO", "persistence"))
    of_redis, of_memcached = [node.client], []
    # Each sends a request, as the next one must not be accepted before it.
    for _ in range(CLIENTS_PER_WORKER):
        of_redis.append(Client(node.port))
        of_redis[-1].ask("PING")
    for _ in range(CLIENTS_PER_WORKER + 1):
        of_memcached.append(Client(node.memcached_port))
        of_memcached[-1].play([(b"mn\r\n", b"MN\r\n")], 1, checks=True)
    return {command: of_memcached if command.startswith("memcached") else of_redis for command in EXCHANGES}


def shared(watched: Node, clients: list[Client], exchange: Exchange, keys: list[list[str]]) -> list[str]:
    """The lines of `watched` that pass between its workers while the first and the last client use their `keys`."""
    turns = [
        turn
        for pair in zip(*keys, strict=True)
        for turn in zip(clients[::CLIENTS_PER_WORKER], pair, strict=True)
    ]
    for rounds in (1, ROUNDS):
        for client, key in turns * rounds:
            client.play([exchange(key)], 1, checks=True)
        watched.client.ask("ECHO", "mark")
    rows = [row.split("\t") for row in (watched.dir / "lines").read_text().split("mark\n")[-2].splitlines()]
    moved = [(int(moves) / (len(turns) * ROUNDS), stack) for moves, *stack in rows]
    return [
        f"{share:.2f} per request: {' < '.join(stack)}"
        for share, stack in moved
        if share > MAX_MOVES_PER_REQUEST and not any(map(CALLS_WRITER.search, stack))
    ]


def keys_of(slots: list[range]) -> list[list[str]]:
    """Keys in these slots for two clients, which have no partition in common."""
    found: list[list[str]] = [[], []]
    for key in (f"key:{number}" for number in range(100 * KEYS)):
        slot = binascii.crc_hqx(key.encode(), 0) % 16384
        if any(slot in some for some in slots):
            found[slot // 64 % 2].append(key)
    return [some[:KEYS] for some in found]


def slots_of(node: Node) -> list[range]:
    ranges = node.client.ask("CLUSTER", "SLOTS")
    return [
        range(int(first), int(last) + 1)
        for first, last, primary, *_ in ranges
        if int(primary[1]) == node.port
    ]


def findings(shoal: str) -> Iterator[tuple[str, list[str]]]:
    watching = [f"--tool={TOOL}", "--log-file=lines", "--quiet", "--fair-sched=yes"]
    for name, directives in [("alone", []), ("with the log", ["--appendonly", "yes"])]:
        with contextlib.ExitStack() as stack:
            node = Node(stack, shoal, ["--workers", "2", *directives], watching)
            clients = two_workers(node)
            for command, exchange in EXCHANGES.items():
                yield f"{command} {name}", shared(node, clients[command], exchange, keys_of([range(16384)]))
            for command in ("SET", "memcached set"):
                if not shared(node, clients[command], EXCHANGES[command], [["one"] * KEYS] * 2):
                    raise RuntimeError("the tool does not see two workers write one key")
    with contextlib.ExitStack() as stack:

        def member(directives: list[str], options: list[str] | None) -> Node:
            cluster = ["--workers", "2", "--cluster-port", str(free_port()), "--cluster-lease-time", "5000"]
            return Node(stack, shoal, cluster + directives, options)

        def is_settled(asked: Node) -> bool:
            status = asked.client.ask("CLUSTER", "STATUS")
            return "left to do: nothing" in status and len(re.findall(r" up +128 +128 ", status)) == 2

        other = member([], None)
        node = member(["--join", f"127.0.0.1:{other.port}"], watching)
        await_result("the cluster does not settle", lambda: is_settled(other) and is_settled(node))
        own, others = two_workers(node), two_workers(other)
        for name, clients, primary in [
            ("at its primary", own, node),
            ("forwarded to another node", own, other),
            ("forwarded from another node", others, node),
            ("at its replica", others, other),
        ]:
            keys = keys_of(slots_of(primary))
            for command, exchange in EXCHANGES.items():
                yield f"{command} {name}", shared(node, clients[command], exchange, keys)


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    is_clean = True
    with tempfile.TemporaryDirectory() as directory:
        build_tool(Path(directory))
        for name, lines in findings(str(Path(sys.argv[1]).resolve())):
            print(f"{len(lines)} shared lines  {name}", *lines, sep="\n    ", flush=True)
            is_clean &= not lines
    sys.exit(0 if is_clean else 1)


if __name__ == "__main__":
    main()
