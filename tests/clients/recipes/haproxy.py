"""Clients with default settings behind conf/haproxy.cfg, while a node is killed, falls silent, or is cut off from the others.

That file is used as it is, and conf/cluster.conf with the options `OPEN`. Each node has a network namespace with its address from these files.
"""

import os
import shutil
import socket
import subprocess
import sys
import threading
import time
import unittest
from collections import defaultdict
from pathlib import Path

import bmemcached
import pymemcache
import redis
import stage

BALANCER = "10.0.0.100"
NODES = [1, 2, 3]
PYTHON_KINDS = ["redis-py", "redis-py-subscriber", "pymemcache", "bmemcached"]
NODE_KINDS = ["ioredis", "ioredis-blocked", "ioredis-subscriber", "node-redis"]
NAMES = [f"{kind}:{number}" for kind in PYTHON_KINDS + NODE_KINDS for number in range(len(NODES))]
# Within this time every client must work again. Requests wait for ten seconds, and the machine may be busy.
LIMIT_S = 20

processes = {}
# When each client has last succeeded, its longest time without that, and its errors.
succeeded, longest, errors = {}, defaultdict(float), defaultdict(list)


def ip(words):
    subprocess.run(["ip", *words.split()], check=True)


def start_network():
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
    ip("link add switch up type bridge")
    ip(f"address add {BALANCER}/24 dev switch")
    for number in NODES:
        ip(f"netns add cache{number}")
        ip(f"link add port{number} up master switch type veth peer name eth0 netns cache{number}")
        for words in (f"address add 10.0.0.{number}/24 dev eth0", "link set eth0 up", "link set lo up"):
            ip(f"-n cache{number} {words}")


# No password, no disk, and a port for memcached's clients.
OPEN = ["--requirepass", "", "--protected-mode", "no", "--appendonly", "no", "--memcached-port", "11211"]


def start_node(number):
    directory = Path(f"cache{number}")
    directory.mkdir(exist_ok=True)
    command = ["ip", "netns", "exec", directory.name, os.environ["SHOAL"], stage.ROOT / "conf/cluster.conf"]
    options = ["--bind", f"10.0.0.{number}", "--workers", "1", "--cluster-lease-time", stage.LEASE_MS]
    processes[number] = stage.start(command + OPEN + options, directory)


def start_haproxy():
    directory = Path("haproxy")
    directory.mkdir()
    program = shutil.which("haproxy", path=os.environ["PATH"] + ":/usr/sbin")
    process = stage.start([program, "-db", "-f", stage.ROOT / "conf/haproxy.cfg"], directory)
    stage.await_port(process, (BALANCER, 6379))


def is_whole(password=None):
    try:
        for number in NODES:
            with redis.Redis(f"10.0.0.{number}", password=password, decode_responses=True) as node:
                status = node.execute_command("CLUSTER", "STATUS")
                if status.count("  up  ") < len(NODES) or "left to do: nothing" not in status:
                    return False
    except redis.RedisError:
        return False
    return True


def is_balanced(port, request):
    """Whether new connections go to all nodes, which tell themselves apart by their answers to the request."""
    answers, connections = set(), []
    try:
        for _ in range(3 * len(NAMES)):
            connections.append(socket.create_connection((BALANCER, port), stage.PATIENCE_S))
            connections[-1].sendall(request)
            answers.add(connections[-1].recv(4096).split(b"\r\nSTAT uptime")[0])
    finally:
        for connection in connections:
            connection.close()
    return len(answers) == len(NODES)


def note(name, error=None):
    now = time.monotonic()
    if error:
        errors[name].append(str(error))
    else:
        longest[name] = max(longest[name], now - succeeded.get(name, now))
        succeeded[name] = now


def repeat(name, work, is_over):
    while not is_over.wait(0.05):
        try:
            note(name, None if work() else "it has failed")
        except Exception as error:  # noqa: BLE001 - Each library has errors of its own.
            note(name, repr(error))


def python_client(kind, name):
    """Connects, and returns what the client does again and again."""
    if kind == "redis-py":
        client = redis.Redis(BALANCER)
        return lambda: client.incr(name)
    if kind == "redis-py-subscriber":
        subscriber = redis.Redis(BALANCER).pubsub()
        subscriber.subscribe("news")
        return lambda: next(subscriber.listen())
    if kind == "pymemcache":
        client = pymemcache.Client((BALANCER, 11211))
        return lambda: client.set(name, "1", noreply=False)
    client = bmemcached.Client([f"{BALANCER}:11211"])
    return lambda: client.set(name, "1")


def listen(process):
    for line in process.stdout:
        note(*line.rstrip().split(" ", 1))


class Faults(unittest.TestCase):
    def in_background(self, work, *args):
        threading.Thread(target=work, args=args, daemon=True).start()

    def setUp(self):
        stage.eventually(is_whole, "the cluster is whole")
        stage.eventually(lambda: is_balanced(6379, b"CLUSTER MYID\r\n"), "HAProxy uses all nodes for RESP")
        stage.eventually(lambda: is_balanced(11211, b"stats\r\n"), "HAProxy uses all nodes for memcached")
        for figures in (succeeded, longest, errors):
            figures.clear()
        self.is_over = threading.Event()
        self.addCleanup(self.is_over.set)
        # No fault hits the first node.
        source = redis.Redis("10.0.0.1")

        def feed():
            return [source.publish("news", "x"), source.llen("jobs") > 9 or source.rpush("jobs", *"abc")]

        self.in_background(repeat, "source", feed, self.is_over)
        # Clients connect in turn, so that each node gets one of each kind.
        for name in NAMES[: len(PYTHON_KINDS) * len(NODES)]:
            self.in_background(repeat, name, python_client(name.split(":")[0], name), self.is_over)
            stage.eventually(lambda name=name: name in succeeded, f"{name} works")
        command = ["node", "balanced.mjs", BALANCER, str(len(NODES))]
        process = self.enterContext(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        self.addCleanup(process.kill)
        self.in_background(listen, process)
        stage.eventually(lambda: set(NAMES) <= set(succeeded), "all clients work")

    def check_that_all_go_on(self, fault):
        # By then, the node's lease has ended, and nothing that it has sent is on its way.
        began = time.monotonic() + 2 * int(stage.LEASE_MS) / 1000
        stage.eventually(lambda: all(succeeded[name] > began for name in NAMES), "all clients work again")
        for kind in PYTHON_KINDS + NODE_KINDS:
            names = [name for name in NAMES if name.split(":")[0] == kind]
            waited, failures = max(map(longest.get, names)), [why for name in names for why in errors[name]]
            print(f"measured: {fault}, {kind}: waited {waited:.1f} s, {len(failures)} errors", flush=True)
            self.assertLess(waited, LIMIT_S, kind)
            # These send a request again by themselves.
            if kind.startswith(("redis-py", "ioredis")):
                self.assertEqual(failures, [], kind)

    def test_a_cut_off_node(self):
        for other in (1, 3):
            ip(f"-n cache2 route add blackhole 10.0.0.{other}")
            self.addCleanup(ip, f"-n cache2 route del blackhole 10.0.0.{other}")
        self.check_that_all_go_on("cut")

    def test_a_default_user_without_info(self):
        nodes = [self.enterContext(redis.Redis(f"10.0.0.{number}")) for number in NODES]
        nodes[0].execute_command("ACL", "SETUSER", "default", "-info")
        self.addCleanup(nodes[0].execute_command, "ACL", "SETUSER", "default", "+@all")

        def refusals(node):
            return sum(int(entry["count"]) for entry in node.acl_log())

        # Three failed checks would take a node out.
        stage.eventually(lambda: min(map(refusals, nodes)) > 3, "all nodes have refused INFO")
        self.assertTrue(is_balanced(6379, b"CLUSTER MYID\r\n"))

    def test_a_killed_node(self):
        processes[3].kill()
        processes[3].wait()
        self.addCleanup(start_node, 3)
        self.check_that_all_go_on("kill")

    def test_a_silent_machine(self):
        ip("link set port2 nomaster")
        self.addCleanup(ip, "link set port2 master switch")
        self.check_that_all_go_on("silent machine")

    def test_full_disks(self):
        nodes = [self.enterContext(redis.Redis(f"10.0.0.{number}")) for number in NODES]
        nodes[0].set("kept", "value")
        reader = self.enterContext(socket.create_connection((BALANCER, 6379), stage.PATIENCE_S))
        for number, node in zip(NODES, nodes):
            # No snapshot can replace a directory.
            snapshot = Path(f"cache{number}/dump.rdb")
            snapshot.mkdir()
            self.addCleanup(snapshot.rmdir)
            node.config_set("save", "3600 1")
            self.addCleanup(node.config_set, "save", "")
        nodes[0].bgsave()

        def refusals(node):
            return node.info("commandstats")["cmdstat_ping"]["rejected_calls"]

        before = {node: refusals(node) for node in nodes}
        # A node that leads no partition, as on probation, refuses neither writes nor PING.
        stage.eventually(
            lambda: any(refusals(node) > before[node] + 3 for node in nodes), "a node has refused PING"
        )
        self.assertTrue(is_balanced(6379, b"CLUSTER MYID\r\n"))
        reader.sendall(b"GET kept\r\n")
        self.assertEqual(reader.recv(100), b"$5\r\nvalue\r\n")


if __name__ == "__main__":
    with stage.own_network() as work:
        shutil.copy(stage.HERE / "balanced.mjs", work)
        (work / "node_modules").symlink_to(stage.HERE.parent / "node/node_modules")
        start_network()
        for number in NODES:
            start_node(number)
        start_haproxy()
        if not unittest.main(exit=False, warnings="ignore").result.wasSuccessful():
            sys.exit(1)
