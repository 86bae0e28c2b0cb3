#!/usr/bin/env python3
"""What gateways cost: their start, their memory, hundreds of idle ones, and a request beside one through HAProxy.

    gateways.py SHOAL           SHOAL should be a release build; needs haproxy and redis-benchmark

CPU times are those of all servers together, without the clients.
"""

import argparse
import contextlib
import os
import re
import shutil
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from instructions import Client, await_result, free_port

IDLE_S = 10
REQUESTS = 200_000
ROUNDS = 3
HAPROXY = """
listen shoal
    bind 127.0.0.1:{port}
    mode tcp
    timeout connect 1s
    timeout client 1m
    timeout server 1m
    server a 127.0.0.1:{node}
"""


class Server:
    """A process in a directory of its own, which ends with `stack`."""

    def __init__(self, stack: contextlib.ExitStack, command: list[str], port: int, file: str = "") -> None:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (directory / "file").write_text(file)
        self.port = port
        self.process = subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL)
        stack.callback(self.process.wait)
        stack.callback(self.process.kill)

    def connect(self) -> Client:
        while True:
            if self.process.poll() is not None:
                raise ConnectionError(f"{self.process.args!r} has ended")
            with contextlib.suppress(ConnectionRefusedError):
                return Client(self.port)
            time.sleep(0.001)

    def cpu_s(self) -> float:
        tasks = Path(f"/proc/{self.process.pid}/task").glob("*/schedstat")
        return sum(int(task.read_text().split()[0]) for task in tasks) / 1e9

    def megabytes(self, field: str) -> float:
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(re.findall(rf"{field}:\s+(\d+)", status)[0]) / 1024


def start(stack: contextlib.ExitStack, shoal: str, *directives: str) -> Server:
    port = free_port()
    command = [shoal, "--port", str(port), "--memcached-port", "0", "--save", "", *directives]
    return Server(stack, command, port)


def start_nodes(stack: contextlib.ExitStack, shoal: str) -> list[Server]:
    nodes: list[Server] = []
    for zone in "abc":
        join = ["--join", f"127.0.0.1:{nodes[0].port}"] if nodes else []
        nodes.append(
            start(stack, shoal, "--cluster-port", str(free_port()), "--availability-zone", zone, *join)
        )
        nodes[-1].connect()
    client = nodes[0].connect()
    calm = "verdict: healthy: all keys are served by 3 nodes, with 2 copies of each\n"
    await_result("the cluster does not settle", lambda: calm in client.ask("CLUSTER", "STATUS"))
    return nodes


def start_gateway(stack: contextlib.ExitStack, shoal: str, node: Server) -> tuple[Server, float]:
    """Also returns the seconds until it has answered a read."""
    began = time.monotonic()
    gateway = start(stack, shoal, "--gateway", "yes", "--join", f"127.0.0.1:{node.port}")
    gateway.connect().ask("EXISTS", "key")
    return gateway, time.monotonic() - began


def cores_while_idle(servers: list[Server]) -> float:
    before = sum(server.cpu_s() for server in servers)
    time.sleep(IDLE_S)
    return (sum(server.cpu_s() for server in servers) - before) / IDLE_S


def micros_per_request(entry: Server, nodes: list[Server], test: str, clients: int) -> float:
    count = REQUESTS if clients > 1 else REQUESTS // 10
    before = sum(server.cpu_s() for server in [entry, *nodes])
    load = [
        "redis-benchmark",
        "-p",
        str(entry.port),
        "-t",
        test,
        "-r",
        "10000",
        "-n",
        str(count),
        "-c",
        str(clients),
    ]
    subprocess.run(load, check=True, capture_output=True)
    return (sum(server.cpu_s() for server in [entry, *nodes]) - before) / count * 1e6


def compare_with_haproxy(stack: contextlib.ExitStack, gateway: Server, nodes: list[Server]) -> None:
    port, program = free_port(), shutil.which("haproxy", path=os.environ["PATH"] + ":/usr/sbin") or "haproxy"
    haproxy = Server(
        stack, [program, "-db", "-f", "file"], port, HAPROXY.format(port=port, node=nodes[0].port)
    )
    haproxy.connect()
    for test, clients in [("set", 50), ("get", 50), ("get", 1)]:
        rounds = [
            [micros_per_request(it, nodes, test, clients) for it in (gateway, haproxy)] for _ in range(ROUNDS)
        ]
        ours, theirs = map(statistics.median, zip(*rounds, strict=True))
        print(
            f"{test.upper()} of {clients} clients: {ours:.1f} us, {ours / theirs:.2f} of that through HAProxy"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("shoal", type=os.path.abspath)
    parser.add_argument("--gateways", type=int, default=200)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        nodes = start_nodes(stack, options.shoal)
        alone = cores_while_idle(nodes)
        gateway, _ = start_gateway(stack, options.shoal, nodes[0])
        print(
            f"memory: {gateway.megabytes('RssAnon'):.1f} MB, and {gateway.megabytes('RssFile'):.1f} MB of shared code"
        )
        compare_with_haproxy(stack, gateway, nodes)
        started = [start_gateway(stack, options.shoal, nodes[at % 3]) for at in range(options.gateways - 1)]
        print(
            f"start until the first read: {statistics.median(took for _, took in started[:20]) * 1e3:.0f} ms"
        )
        # A gateway goes on telling of its requests for a while.
        time.sleep(IDLE_S)
        print(
            f"three idle nodes: {alone:.3f} cores, and {cores_while_idle(nodes):.3f} with {options.gateways} gateways"
        )
        print(f"an idle gateway: {cores_while_idle([gateway]):.4f} cores")


if __name__ == "__main__":
    main()
