#!/usr/bin/env python3
"""Restarts three nodes with a log in turn by SIGTERM while a client writes, and then a Valkey replica.

    rolling_restart.py SHOAL                    3 GB on each node; SHOAL should be a release build
    rolling_restart.py SHOAL --gigabytes 0.2 --only shoal

The seconds follow each other: until the process has ended, until the next has loaded its log, and until all
copies are back. Bytes are also given as a share of one node's values:

    synced      shoal_sync_bytes of all nodes
    links       the kernel's count for the links between the nodes; for Valkey, its own count
    less load   the same, less what as many writes take without a restart. That can be negative, as a key
                that is written twice meanwhile is sent once

The files go to TMPDIR, which should be on a disk. No log is rewritten because of its size.
"""

import argparse
import base64
import contextlib
import random
import re
import shutil
import subprocess
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from instructions import PATIENCE_S, Client, await_result, free_port, resp

VALUE_BYTES = 4000
# Random, so that Valkey's snapshot cannot compress them.
VALUES = [base64.b64encode(random.Random(n).randbytes(VALUE_BYTES * 3 // 4)).decode() for n in range(64)]
FILL_DEPTH = 250
LOAD_DEPTH = 10
# For how long the load's own traffic is measured.
CALM_S = 5
LOGGED = ["--appendonly", "yes", "--auto-aof-rewrite-percentage", "0", "--save", ""]
draw = random.Random(1)


class Server:
    """A Shoal or a Valkey with a log, which can be restarted and ends with `stack`."""

    def __init__(self, stack: contextlib.ExitStack, program: str, directives: list[str]) -> None:
        self.stack = stack
        self.dir = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.port = free_port()
        self.command = [program, "--bind", "127.0.0.1", "--port", str(self.port), *LOGGED, *directives]
        self.start()

    def start(self) -> None:
        with (self.dir / "log").open("a") as log:
            self.process = subprocess.Popen(self.command, cwd=self.dir, stdout=log, stderr=log)
        self.stack.callback(self.process.wait)
        self.stack.callback(self.process.kill)
        self.client = await_result("a server does not start", self.connect)
        await_result("a server does not load its log", lambda: self.count("persistence", "loading") == 0)

    def connect(self) -> Client | None:
        if self.process.poll() is not None:
            raise ConnectionError(f"a server has ended:\n{(self.dir / 'log').read_text()}")
        with contextlib.suppress(ConnectionRefusedError):
            return Client(self.port)
        return None

    def stop(self) -> None:
        self.process.terminate()
        if self.process.wait(PATIENCE_S) != 0:
            raise ConnectionError(f"a server has failed to stop:\n{(self.dir / 'log').read_text()}")

    def restart(self, is_back: Callable[[], bool]) -> str:
        """Returns the times."""
        stop_s, load_s = timed(self.stop), timed(self.start)
        back_s = timed(lambda: await_result("the copies do not come back", is_back))
        return f"{stop_s:.1f} s to stop, {load_s:.1f} s to load, {back_s:.1f} s until all copies are back"

    def count(self, section: str, name: str) -> int:
        return int(re.findall(rf"^{name}:(\d+)", self.client.ask("INFO", section), re.MULTILINE)[0])

    def fill(self, keys: range) -> None:
        for at in range(0, len(keys), FILL_DEPTH):
            writes = [(put(key), b"+OK\r\n") for key in keys[at : at + FILL_DEPTH]]
            self.client.play(writes, FILL_DEPTH, checks=True)


class Load:
    """A client that overwrites random keys, `rate` times a second."""

    def __init__(self, server: Server, keys: int, rate: int) -> None:
        self.port, self.keys, self.interval_s = server.port, keys, LOAD_DEPTH / rate
        self.client = Client(self.port)
        self.writes = 0
        self.longest_s = 0.0
        self.errors: Counter[bytes] = Counter()

    def write(self) -> None:
        began = time.monotonic()
        try:
            self.client.socket.sendall(b"".join(put(draw.randrange(self.keys)) for _ in range(LOAD_DEPTH)))
            replies = [self.client.input.readline() for _ in range(LOAD_DEPTH)]
        except OSError:
            replies = [b""] * LOAD_DEPTH
        if not replies[-1]:
            self.client = Client(self.port)
        self.errors.update(reply.strip() or b"no reply" for reply in replies if reply != b"+OK\r\n")
        self.writes += LOAD_DEPTH
        self.longest_s = max(self.longest_s, time.monotonic() - began)

    def __str__(self) -> str:
        errors = f"{self.errors.total()} errors" + (f" {self.errors.most_common(3)}" if self.errors else "")
        return f"{self.writes} writes, {errors}, longest wait {self.longest_s * 1000:.0f} ms"


class Links:
    """The connections of some ports. One that has ended counts with what it had received at the last look."""

    def __init__(self, ports: list[int]) -> None:
        self.filter = " or ".join(f"sport = :{port} or dport = :{port}" for port in ports)
        self.received: dict[str, int] = {}
        self.lock = threading.Lock()

    def total_bytes(self) -> int:
        with self.lock:
            for line in subprocess.check_output(["ss", "-tineHO", self.filter], text=True).splitlines():
                # Unlike its ports, a socket's cookie is never used again.
                if found := re.search(r"\bsk:(\w+).*\bbytes_received:(\d+)", line):
                    self.received[found[1]] = int(found[2])
            return sum(self.received.values())


def put(key: int) -> bytes:
    return resp("SET", f"key:{key:012}", draw.choice(VALUES))


def timed(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


@contextlib.contextmanager
def repeating(work: Callable[[], object], interval_s: float) -> Iterator[None]:
    """Has another thread do `work` at intervals. It does not make up for turns that it has missed."""
    is_over = threading.Event()

    def repeat() -> None:
        while not is_over.is_set():
            is_over.wait(max(0, interval_s - timed(work)))

    with ThreadPoolExecutor(1) as pool:
        thread = pool.submit(repeat)
        try:
            yield
        finally:
            is_over.set()
            thread.result()


def shares(counts: dict[str, float], node_bytes: int) -> str:
    return ", ".join(f"{name} {n / 1e6:.1f} MB ({100 * n / node_bytes:.2f} %)" for name, n in counts.items())


def is_whole(nodes: list[Server]) -> bool:
    def sees_all(node: Server) -> bool:
        status = node.client.ask("CLUSTER", "STATUS")
        return "; 0 with fewer" in status and status.count("  up  ") == len(nodes)

    return all(map(sees_all, nodes))


def settle(nodes: list[Server]) -> None:
    def is_done(node: Server) -> bool:
        return "left to do: nothing" in node.client.ask("CLUSTER", "STATUS")

    await_result("the cluster does not settle", lambda: is_whole(nodes) and all(map(is_done, nodes)))


def has_equal_copies(nodes: list[Server]) -> bool:
    copies = Counter(line for node in nodes for line in node.client.ask("DEBUG", "COPIES"))
    return list(copies.values()) == [2] * 256


def sync_counts(nodes: list[Server]) -> Counter[str]:
    names = ["sync_bytes", "catch_ups", "comparisons", "full_syncs"]
    return Counter({name: sum(node.count("cluster", f"shoal_{name}") for node in nodes) for name in names})


def measure_shoal(stack: contextlib.ExitStack, shoal: str, node_bytes: int, rate: int) -> None:
    ports = [free_port() for _ in range(3)]
    nodes: list[Server] = []
    for port in ports:
        directives = ["--workers", "1", "--memcached-port", "0", "--enable-debug-command", "yes"]
        # The nodes share their cores and their disk, which must not pass for a fault.
        directives += ["--cluster-lease-time", "5000", "--cluster-report-stalls", "no"]
        directives += ["--join", f"127.0.0.1:{nodes[0].port}"] if nodes else []
        nodes.append(Server(stack, shoal, ["--cluster-port", str(port), *directives]))
    settle(nodes)
    # Each node has two thirds of the keys.
    keys = node_bytes * 3 // 2 // VALUE_BYTES
    print(f"Shoal: {keys} keys, written in {timed(lambda: nodes[0].fill(range(keys))):.0f} s", flush=True)
    settle(nodes)

    links = Links(ports)
    for number, node in enumerate(nodes, 1):
        others = [other for other in nodes if other is not node]
        calm, load = Load(others[0], keys, rate), Load(others[0], keys, rate)
        at_first = links.total_bytes()
        with repeating(calm.write, calm.interval_s):
            time.sleep(CALM_S)
        # The counters of the restarted node begin at zero.
        before, counted = links.total_bytes(), sync_counts(others)
        with repeating(load.write, load.interval_s), repeating(links.total_bytes, 0.2):
            times = node.restart(lambda: is_whole(nodes))
            settle(nodes)
        sent, syncs = links.total_bytes() - before, sync_counts(nodes) - counted
        own = (before - at_first) / calm.writes * load.writes
        print(
            f"node {number}: {times}",
            load,
            ", ".join(f"{syncs[name]} {name}" for name in ["catch_ups", "comparisons", "full_syncs"]),
            shares({"synced": syncs["sync_bytes"], "links": sent, "less load": sent - own}, node_bytes),
            sep="\n    ",
            flush=True,
        )

    await_result("the copies differ", lambda: has_equal_copies(nodes))
    if (found := int(nodes[0].client.ask("DBSIZE"))) != keys:
        raise SystemExit(f"{found} of {keys} keys are left")
    print("all copies are equal, and no key is missing", flush=True)


def measure_valkey(stack: contextlib.ExitStack, valkey: str, node_bytes: int, rate: int) -> None:
    # A full sync neither waits for more replicas, nor fails because the replica is slow.
    directives = ["--repl-diskless-sync-delay", "0", "--client-output-buffer-limit", "replica 0 0 0"]
    primary = Server(stack, valkey, directives)
    replica = Server(stack, valkey, ["--replicaof", "127.0.0.1", str(primary.port)])

    def is_in_sync() -> bool:
        primary.fill(range(1))
        return primary.client.ask("WAIT", "1", "100") == "1"

    def counts() -> Counter[str]:
        names = {"full": "sync_full", "partial": "sync_partial_ok", "sent": "total_net_repl_output_bytes"}
        stats = {short: primary.count("stats", name) for short, name in names.items()}
        return Counter({**stats, "own": primary.count("replication", "master_repl_offset")})

    await_result("the replica does not connect", is_in_sync)
    await_result(
        "the replica has no log", lambda: not replica.count("persistence", "aof_rewrite_in_progress")
    )
    keys = node_bytes // VALUE_BYTES
    print(f"Valkey: {keys} keys, written in {timed(lambda: primary.fill(range(keys))):.0f} s", flush=True)
    await_result("the replica stays behind", is_in_sync)

    load, before = Load(primary, keys, rate), counts()
    with repeating(load.write, load.interval_s):
        times = replica.restart(is_in_sync)
    grown = counts() - before
    print(
        f"replica: {times}",
        load,
        f"{grown['partial']} partial and {grown['full']} full resyncs",
        shares({"links": grown["sent"], "less load": grown["sent"] - grown["own"]}, node_bytes),
        sep="\n    ",
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("shoal", type=Path)
    parser.add_argument("--gigabytes", type=float, default=3, help="of values on each node")
    parser.add_argument("--rate", type=int, default=500, help="writes per second")
    parser.add_argument("--only", choices=["shoal", "valkey"])
    options = parser.parse_args()
    node_bytes = int(options.gigabytes * 1e9)
    valkey = shutil.which("valkey-server")
    if not valkey and options.only != "shoal":
        parser.error("valkey-server is not on the PATH; --only shoal does without it")
    if options.only != "valkey":
        with contextlib.ExitStack() as stack:
            measure_shoal(stack, str(options.shoal.resolve()), node_bytes, options.rate)
    if valkey and options.only != "shoal":
        with contextlib.ExitStack() as stack:
            measure_valkey(stack, str(Path(valkey).absolute()), node_bytes, options.rate)


if __name__ == "__main__":
    main()
