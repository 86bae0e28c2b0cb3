#!/usr/bin/env python3
"""Counts the instructions that a node takes per request, and compares them with instructions.txt.

    instructions.py SHOAL            fails if a count differs by more than 3 %
    instructions.py SHOAL --write    rewrites the file
    instructions.py SHOAL --print    only prints the counts, of any build

Callgrind counts only inside the functions that serve requests, so timers and housekeeping do not count. Neither do the
C library, which picks its code by the processor, and readings of the clock, whose way depends on the machine's load.
One client waits for each reply, so every run forms the same batches.
"""

import argparse
import binascii
import contextlib
import hashlib
import platform
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

FILE = Path(__file__).with_name("instructions.txt")
TOLERANCE = 0.03
# Each round sends one request for each key.
KEYS = 96
ROUNDS = 5
PATIENCE_S = 180
# Below the ports that the system gives to other sockets, which could take one before the node has started.
UNUSED_PORTS = iter(range(12_000, 22_000))

# None of these calls another, which would switch counting off again.
COUNTED = [
    "<shoal::connection::batch::Batch>::read",
    "<shoal::connection::batch::Batch>::send",
    "<shoal::connection::Connection>::run",
    "<shoal::connection::Connection>::conclude",
    "<shoal::connection::Connection>::await_nodes::{closure#0}",
    "<shoal::routing::flight::Flight>::takes",
    "<shoal::routing::flight::Flight>::begin",
    "<shoal::routing::flight::Flight>::end",
    "shoal::routing::peer::bundled::take",
    "<shoal::routing::peer::Peer>::take",
    "<shoal::routing::peer::held::Group>::send::{closure#0}",
    "<shoal::replication::receiver::Applier>::work_off::{closure#0}",
]
CLOCK = {
    "<shoal::engine::clock::Clock>::read_ns",
    "<shoal::engine::clock::Clock>::resync",
    "shoal::engine::run::strain::note_slow",
}
# ECHO makes callgrind write its counts to the next file.
MARK = "shoal::command::connection::echo"
CALLGRIND_TOOL = ["--tool=callgrind", "--callgrind-out-file=counts"]
CALLGRIND = [
    *CALLGRIND_TOOL,
    "--collect-atstart=no",
    "--compress-strings=no",
    "--compress-pos=no",
    f"--dump-before={MARK}",
]
CALLGRIND += [f"--toggle-collect={function}" for function in COUNTED]

VALUE = "x" * 64
LIMITER = (
    "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], ARGV[1]) end return n"
)


def resp(*words):
    return "".join([f"*{len(words)}\r\n", *(f"${len(word)}\r\n{word}\r\n" for word in words)]).encode()


def bulk(text):
    return f"${len(text)}\r\n{text}\r\n".encode()


# Each of these gives a request for a key, and the reply that it gets from the second round on.
def get(key):
    return resp("GET", key), bulk(VALUE)


def put(key):
    return resp("SET", key, VALUE), b"+OK\r\n"


def put_expiring(key):
    return resp("SET", key, VALUE, "EX", "86400"), b"+OK\r\n"


def get_several(key):
    return resp("MGET", *[key[:-1] + digit for digit in "0101"]), b"*4\r\n" + 4 * bulk(VALUE)


def put_field(key):
    return resp("HSET", f"hash:{key}", "field", VALUE), b":0\r\n"


def transaction(key):
    request = resp("MULTI") + put(key)[0] + get(key)[0] + resp("EXEC")
    return request, b"+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n" + bulk(VALUE)


def limit_rate(key):
    digest = hashlib.sha1(LIMITER.encode()).hexdigest()
    return resp("EVALSHA", digest, "1", f"rate:{key}", "86400"), None


def memcached_get(key):
    return f"get {key}\r\n".encode(), f"VALUE {key} 0 {len(VALUE)}\r\n{VALUE}\r\nEND\r\n".encode()


def memcached_set(key):
    return f"set {key} 0 0 {len(VALUE)}\r\n{VALUE}\r\n".encode(), b"STORED\r\n"


class Client:
    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), PATIENCE_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")

    def ask(self, *words):
        self.socket.sendall(resp(*words))
        return self.reply()

    def reply(self):
        line = self.input.readline().decode()
        if line.startswith("$"):
            return self.input.read(int(line[1:]) + 2)[:-2].decode()
        if line.startswith("*"):
            return [self.reply() for _ in range(int(line[1:]))]
        if not line.startswith(("+", ":")):
            raise ConnectionError(f"the node answers {line!r}")
        return line[1:-2]

    def play(self, exchanges, depth, checks):
        """Sends the requests in pipelines of `depth`. A reply that is not given is a number."""
        for start in range(0, len(exchanges), depth):
            pipeline = exchanges[start : start + depth]
            self.socket.sendall(b"".join(request for request, _ in pipeline))
            for request, expected in pipeline:
                if expected is None:
                    self.reply()
                elif (got := self.input.read(len(expected))) != expected and checks:
                    raise ConnectionError(f"{request!r} gets {got!r}")


def free_port():
    for port in UNUSED_PORTS:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port
    raise OSError("no port is free")


def await_result(what, attempt):
    deadline = time.monotonic() + PATIENCE_S
    while not (result := attempt()):
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(0.1)
    return result


def no_cpu_time(directory: Path) -> Path:
    """Builds the library of no_cpu_time.c in `directory`."""
    source, library = Path(__file__).with_name("no_cpu_time.c"), directory / "no_cpu_time.so"
    flags = ["-std=gnu23", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC"]
    subprocess.check_call(["cc", *flags, "-o", library, source])
    return library


class Node:
    """A node with one worker, which ends with `stack`. It runs under valgrind if that is given `options`."""

    def __init__(self, stack, shoal, directives, options):
        self.shoal, self.marks = shoal, 0
        self.dir = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.port, self.memcached_port = free_port(), free_port()
        command = [
            *(["env", f"LD_PRELOAD={no_cpu_time(self.dir)}", "valgrind", *options] if options else []),
            shoal,
            "--bind",
            "127.0.0.1",
            "--workers",
            "1",
        ]
        command += ["--port", str(self.port), "--memcached-port", str(self.memcached_port)]
        command += ["--save", ""]
        # Under valgrind a node is so slow that it would lose its partitions, and the requests that are counted.
        command += ["--cluster-report-stalls", "no"]
        # The secret also seeds the hash function.
        command += [
            "--cluster-secret",
            "instructions",
            "--slowlog-log-slower-than",
            "1000000000",
            *directives,
        ]
        log = stack.enter_context((self.dir / "log").open("w"))
        self.process = subprocess.Popen(command, cwd=self.dir, stdout=log, stderr=log)
        stack.callback(self.process.wait)
        stack.callback(self.process.kill)
        self.client = await_result("a node does not start", self.connect)

    def connect(self):
        if self.process.poll() is not None:
            raise ConnectionError(f"a node has ended:\n{(self.dir / 'log').read_text()}")
        with contextlib.suppress(ConnectionRefusedError):
            return Client(self.port)

    def mark(self):
        """The file with the counts since the last mark."""
        self.client.ask("ECHO", "")
        self.marks += 1
        return self.dir / f"counts.{self.marks}"

    def count(self, client, exchange, keys, depth):
        """This node's instructions per request of `client`."""
        exchanges = [exchange(key) for key in keys]
        client.play(exchanges, depth, checks=False)
        self.mark()
        rounds = []
        for _ in range(ROUNDS):
            client.play(exchanges, depth, checks=True)
            rounds.append(instructions(self.mark(), self.shoal))
        # Delays only add work: a connection that has waited for 0.1 s goes to its own task, and an idle worker
        # frees its spare buffers. So the cheapest round is the least disturbed.
        return round(min(rounds) / len(keys))


def instructions(file, program):
    """The instructions that callgrind's `file` counts in `program` itself, apart from those for the clock."""
    total, is_own, callee, is_call = 0, False, None, False
    for line in file.read_text().splitlines():
        name, _, value = line.partition("=")
        if line[:1].isdigit():
            cost = int([*line.split(), 0][1])
            if is_call:
                total -= cost if callee in CLOCK else 0
            elif is_own:
                total += cost
        elif name == "ob":
            is_own = value == program
        elif name == "cfn":
            callee = value
        is_call = name == "calls"
    return total


def key_names():
    return (f"key:{number:012}" for number in range(100 * KEYS))


def on_one_node(shoal):
    with contextlib.ExitStack() as stack:
        node, keys = Node(stack, shoal, [], CALLGRIND), list(key_names())[:KEYS]
        client, memcached = node.client, Client(node.memcached_port)
        client.ask("SCRIPT", "LOAD", LIMITER)
        for name, sender, exchange, depth in [
            ("SET", client, put, 1),
            ("GET", client, get, 1),
            ("SET x16", client, put, 16),
            ("GET x16", client, get, 16),
            ("MGET of 4 keys x16", client, get_several, 16),
            ("HSET x16", client, put_field, 16),
            ("MULTI, SET, GET, EXEC", client, transaction, 1),
            ("rate limiter's script x16", client, limit_rate, 16),
            ("memcached set x16", memcached, memcached_set, 16),
            ("memcached get x16", memcached, memcached_get, 16),
            ("SET with EX x16", client, put_expiring, 16),
        ]:
            yield name, node.count(sender, exchange, keys, depth)


def on_two_nodes(shoal):
    with contextlib.ExitStack() as stack:

        def member(directives, is_counted):
            cluster = ["--cluster-port", str(free_port()), "--cluster-lease-time", "5000"]
            # Reads are to be forwarded, and renewals of read leases would make the counts depend on time.
            cluster += ["--read-from", "primary"]
            return Node(stack, shoal, cluster + directives, CALLGRIND if is_counted else None)

        other = member([], is_counted=False)
        node = member(["--join", f"127.0.0.1:{other.port}"], is_counted=True)

        def is_settled(asked):
            status = asked.client.ask("CLUSTER", "STATUS")
            return "left to do: nothing" in status and len(re.findall(r" up +128 +128 ", status)) == 2

        await_result("the cluster does not settle", lambda: is_settled(other) and is_settled(node))
        own = [
            range(int(first), int(last) + 1)
            for _, slots, _, (primary, *_) in other.client.ask("CLUSTER", "PARTITIONS")
            if int(primary[primary.index("port") + 1]) == node.port
            for first, last in zip(slots[::2], slots[1::2], strict=True)
        ]
        here, there = [], []
        for key in key_names():
            slot = binascii.crc_hqx(key.encode(), 0) % 16384
            (here if any(slot in slots for slots in own) else there).append(key)
        node.client.play([put(key) for key in here[:KEYS] + there[:KEYS]], 16, checks=True)
        # Writes to several partitions are a transaction, whose count depends on time: see cluster_counts.py.
        tagged_here, tagged_there = ([f"{{{keys[0]}}}{n}" for n in range(KEYS)] for keys in (here, there))
        for name, asked, exchange, keys in [
            ("SET x16 with one tag at its primary", node, put, tagged_here),
            ("SET x16 with one tag at its replica", other, put, tagged_there),
            ("GET x16 forwarded to another node", node, get, there),
            ("GET x16 forwarded from another node", other, get, here),
            ("SET x16 with one tag forwarded from another node", other, put, tagged_here),
        ]:
            yield name, node.count(asked.client, exchange, keys[:KEYS], 16)


def recorded():
    """The compiler and the counts that the file names."""
    compiler, *rows = (line for line in FILE.read_text().splitlines() if not line.startswith("#"))
    return compiler, {name: int(count) for count, name in (row.split(maxsplit=1) for row in rows)}


def inlined(shoal: Path) -> list[str]:
    """The functions that callgrind is told of, but would not find."""
    symbols = subprocess.check_output(["nm", "--demangle", "--format=just-symbols", shoal], text=True)
    return sorted({*COUNTED, *CLOCK, MARK} - set(symbols.splitlines()))


def measure(group, shoal, expected):
    """The counts of a group of paths, and whether they are as `expected`. Prints both."""
    counts, agree = {}, True
    for name, count in group(shoal):
        counts[name], remark = count, ""
        if expected is not None:
            change = count / expected[name] - 1 if name in expected else float("inf")
            agree &= abs(change) <= TOLERANCE
            remark = f"{change:+8.1%}" + ("" if abs(change) <= TOLERANCE else "  DIFFERS")
        print(f"{count:8}  {name:38}{remark}".rstrip(), flush=True)
    return counts, agree


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("shoal", type=Path)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--write", action="store_true")
    mode.add_argument("--print", action="store_true")
    options = parser.parse_args()
    if not shutil.which("valgrind"):
        sys.exit("instructions: valgrind is not installed")
    compiler = f"{subprocess.check_output(['rustc', '--version'], text=True).strip()} on {platform.machine()}"
    expected = None
    if not options.write and not options.print:
        then, expected = recorded()
        if then != compiler:
            print(f"instructions: left out, as the counts are those of {then}, and this is {compiler}")
            return
    if not options.print and (lost := inlined(options.shoal)):
        sys.exit(f"instructions: these functions are inlined or gone, and would not count: {', '.join(lost)}")
    counts, agree = {}, True
    for group in [on_one_node, on_two_nodes]:
        # Another program may take a port, or a node may lose its lease on a starved machine.
        for is_last in [False, False, True]:
            try:
                own, is_as_expected = measure(group, str(options.shoal.resolve()), expected)
            except OSError as error:
                if is_last:
                    sys.exit(f"instructions: {error}")
                print(f"once more, after: {error}")
                continue
            if is_as_expected or is_last:
                break
            print("once more")
        counts, agree = counts | own, agree and is_as_expected
    if options.write:
        rows = "".join(f"{count:8}  {name}\n" for name, count in counts.items())
        head = "# Instructions per request in the tests' build. `make record-instructions` writes this file."
        FILE.write_text(f"{head}\n{compiler}\n{rows}")
    if not agree or expected is not None and expected.keys() != counts.keys():
        sys.exit("instructions: the counts have changed; if that is intended, run `make record-instructions`")


if __name__ == "__main__":
    main()
