"""Three machines behind HAProxy, on the network of recipes/haproxy.py: with Shoal, or with Redis and memcached to compare."""

import os
import shutil
import socket
import subprocess
import time
from collections import defaultdict
from contextlib import contextmanager, nullcontext
from pathlib import Path
from signal import SIGCONT, SIGSTOP

import haproxy
import redis
import stage
from haproxy import BALANCER, NODES

SENTINEL_PORT = 26379


def host(number):
    return f"10.0.0.{number}"


def ask(number, port, *command):
    with redis.Redis(host(number), port, protocol=2, decode_responses=True, retry=None) as server:
        return server.execute_command(*command)


def start_haproxy(configuration):
    directory = Path("haproxy")
    directory.mkdir()
    admin = "global\n    stats socket 127.0.0.1:9000 level admin\n"
    (directory / "haproxy.cfg").write_text(admin + configuration)
    program = shutil.which("haproxy", path=os.environ["PATH"] + ":/usr/sbin")
    stage.await_port(stage.start([program, "-db", "-f", "haproxy.cfg"], directory), (BALANCER, 6379))


def ask_haproxy(command):
    with socket.create_connection(("127.0.0.1", 9000), stage.PATIENCE_S) as admin:
        admin.sendall(f"{command}\n".encode())
        return admin.makefile().read()


def servers_up():
    return sum(",cache" in line and ",UP," in line for line in ask_haproxy("show stat").splitlines())


class Machines:
    cluster_port = 6379

    def __init__(self):
        self.processes = defaultdict(list)
        haproxy.start_network()
        for number in NODES:
            self.start(number)

    def run_on(self, number, directory, command):
        directory.mkdir(exist_ok=True)
        command = ["ip", "netns", "exec", f"cache{number}", *command]
        self.processes[number].append(stage.start(command, directory))

    def addresses(self, mode):
        if mode in ("sentinel", "cluster"):
            port = SENTINEL_PORT if mode == "sentinel" else self.cluster_port
            return tuple(f"{host(number)}:{port}" for number in NODES)
        return (f"{BALANCER}:{6379 if mode == 'balanced' else 11211}",)

    def master(self):
        address, _ = ask(1, SENTINEL_PORT, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster")
        return next(number for number in NODES if host(number) == address)

    @contextmanager
    def ended(self, number, signal):
        processes = self.processes.pop(number)
        for process in processes:
            process.send_signal(signal)
        for process in processes:
            process.wait(stage.PATIENCE_S)
        try:
            yield
        finally:
            self.start(number)

    @contextmanager
    def frozen(self, number):
        for process in self.processes[number]:
            process.send_signal(SIGSTOP)
        try:
            yield
        finally:
            for process in self.processes[number]:
                process.send_signal(SIGCONT)

    @contextmanager
    def silent(self, number):
        haproxy.ip(f"link set port{number} nomaster")
        try:
            yield
        finally:
            haproxy.ip(f"link set port{number} master switch")


class Shoal(Machines):
    """conf/cluster.conf and conf/haproxy.cfg."""

    def __init__(self):
        super().__init__()
        start_haproxy((stage.ROOT / "conf/haproxy.cfg").read_text())

    def start(self, number):
        options = f"""--bind {host(number)} --workers 1 --cluster-lease-time {os.environ.get("LEASE_MS", "2000")}
            --sentinel-port {SENTINEL_PORT} --notify-keyspace-events Ex {os.environ.get("DIRECTIVES", "")}"""
        command = [os.environ["SHOAL"], stage.ROOT / "conf/cluster.conf", *haproxy.OPEN, *options.split()]
        self.run_on(number, Path(f"cache{number}"), command)

    def is_whole(self):
        return haproxy.is_whole() and servers_up() == 2 * len(NODES)

    @contextmanager
    def cut(self, number, other):
        """Drops what the `other` node gets from this one."""
        nft = f"netns exec cache{other} nft"
        haproxy.ip(f"{nft} add table ip cut")
        haproxy.ip(f"{nft} add chain ip cut input {{ type filter hook input priority 0 ; }}")
        haproxy.ip(f"{nft} add rule ip cut input ip saddr {host(number)} drop")
        try:
            yield
        finally:
            haproxy.ip(f"{nft} delete table ip cut")

    def has_unsent_bytes(self, number):
        """Whether the kernel of a machine still sends for a connection that was closed."""
        closed = ["ip", "netns", "exec", f"cache{number}", "ss", "-Htn", "state", "fin-wait-1"]
        sockets = subprocess.run(closed, capture_output=True, check=True).stdout.splitlines()
        # The end of a connection counts as one byte.
        return any(int(line.split()[1]) > 1 for line in sockets)

    def has_noticed_silence(self, number):
        ping = ["ip", "netns", "exec", f"cache{number}", "redis-cli", "-h", host(number), "ping"]
        return b"CLUSTERDOWN" in subprocess.run(ping, capture_output=True, check=False).stdout

    def bystander(self, _mode, spared):
        return redis.Redis(host(spared))

    @contextmanager
    def balancing_to(self, chosen):
        """Has HAProxy send all new connections to one node."""

        def set_others(state):
            for number in set(NODES) - {chosen}:
                for protocol in ("resp", "memcached"):
                    ask_haproxy(f"set server {protocol}/cache{number} state {state}")

        set_others("drain")
        try:
            yield
        finally:
            set_others("ready")


class Reference(Machines):
    """Each machine has a Redis under Sentinel, a sentinel, and two nodes of a Redis Cluster. HAProxy follows the master.

    memcached has no replicas, so it runs beside HAProxy and sees no fault.
    """

    cluster_port = 7000

    def __init__(self):
        super().__init__()
        resp, _ = (stage.ROOT / "conf/haproxy.cfg").read_text().split("listen memcached")
        # A former master that returns has no replicas.
        check = "    tcp-check send INFO\\ replication\\r\\n\n    tcp-check expect string slave0:\n"
        start_haproxy(resp + check)
        Path("memcached").mkdir()
        # It refuses to run as root, and this namespace has no other user.
        stage.start(["unshare", "--map-user=1", "memcached", "-l", BALANCER], Path("memcached"))
        for number in NODES:
            for port in (7000, 7001):
                stage.await_port(self.processes[number][-1], (host(number), port))
        members = [f"{host(number)}:{port}" for port in (7000, 7001) for number in NODES]
        create = ["redis-cli", "--cluster", "create", *members, "--cluster-replicas", "1", "--cluster-yes"]
        subprocess.run(create, check=True, stdout=subprocess.DEVNULL)

    def start(self, number):
        data = ["notify-keyspace-events Ex", "repl-diskless-sync-delay 0"]
        member = [*data, "cluster-enabled yes", "cluster-node-timeout 2000"]
        directives = {
            6379: data if number == 1 else [*data, f"replicaof {host(1)} 6379"],
            SENTINEL_PORT: [
                f"sentinel monitor mymaster {host(1)} 6379 2",
                "sentinel down-after-milliseconds mymaster 2000",
                "sentinel failover-timeout mymaster 5000",
            ],
            7000: member,
            7001: member,
        }
        for port, lines in directives.items():
            directory = Path(f"redis{number}-{port}")
            if not directory.exists():
                directory.mkdir()
                (directory / "conf").write_text("\n".join([f"port {port}", "protected-mode no", *lines, ""]))
            options = ["--sentinel"] if port == SENTINEL_PORT else []
            self.run_on(number, directory, ["redis-server-8", "./conf", *options])

    def is_whole(self):
        try:
            return servers_up() == 1 and all(map(self.settle, NODES))
        except redis.RedisError:
            return False

    def settle(self, number):
        """Whether a machine has caught up. It gets its cluster master back: two on one machine are a majority."""
        if ask(number, 7000, "ROLE")[0] != "master":
            if ask(number, 7000, "ROLE")[3] == "connected":
                ask(number, 7000, "CLUSTER", "FAILOVER")
                time.sleep(1)
            return False
        replicas = [7001] if number == self.master() else [7001, 6379]
        return (
            all("connected" in ask(number, port, "ROLE") for port in replicas)
            and "cluster_state:ok" in ask(number, 7000, "CLUSTER", "INFO")
            and len(ask(number, SENTINEL_PORT, "SENTINEL", "SENTINELS", "mymaster")) == 2
            and len(ask(number, SENTINEL_PORT, "SENTINEL", "REPLICAS", "mymaster")) == 2
        )

    def has_noticed_silence(self, _number):
        """A master goes on until a sentinel reaches it, so there is nothing to wait for."""
        return True

    def bystander(self, mode, spared):
        if mode == "cluster":
            return redis.RedisCluster(host(spared), 7000, socket_timeout=1, socket_connect_timeout=1)
        return redis.Redis(BALANCER)

    def balancing_to(self, _master):
        return nullcontext()
