"""A request that its client has given up must not run when its node returns, or it would undo newer writes."""

import os
import socket
import sys
import time
import unittest
from contextlib import suppress

import redis
import stage
from haproxy import NODES
from servers import Reference, Shoal, ask, host
from workloads import KEYS, eventually

# Longer than it takes to be cut off.
FROZEN_S = 7
# Longer than a node without a lease keeps the requests of clients that have hung up.
UNLEASED_S = 3
# Soon after this time, Linux sends a packet for the sixth time. It then arrives before any news of its node.
RESENDING_S = 6.15
# So many requests of each client keep a node busy until it is frozen.
BURST = 500
WRITES = {
    "set": (6379, "SET {0} older"),
    "mset": (6379, "MSET {0} older {0}:b older"),
    "multi": (6379, "MULTI\r\nSET {0} older\r\nSET {0}:b older\r\nEXEC"),
    "script": (6379, "EVAL \"return redis.call('SET', KEYS[1], 'older')\" 2 {0} {0}:b"),
    "pipeline": (6379, "SET {0}:a 1\r\nRPUSH {0}:b 1\r\nRENAME {0}:a {0}:c\r\nSET {0} older"),
    "memcached": (11211, "set {0} 0 0 5\r\nolder"),
}


class LateRequests(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.servers = Reference() if os.environ.get("AGAINST") == "reference" else Shoal()

    def go_through(self, fault, has_lasted, reconnects=False, is_busy=False):
        eventually(self.servers.is_whole, "the cluster is whole")
        away = self.servers.master()
        other = self.servers.bystander("balanced", next(number for number in NODES if number != away))

        def connect():
            return self.enterContext(socket.create_connection((host(away), 6379), stage.PATIENCE_S))

        clients = {f"cart:{index}": connect() for index in range(KEYS)}
        for key, client in clients.items():
            client.sendall(f"SET {key} first\r\n".encode())
            self.assertEqual(client.recv(100), b"+OK\r\n")

        def are_overwritten():
            with suppress(redis.RedisError):
                return other.mset(dict.fromkeys(clients, "newer"))

        if is_busy:
            for key, client in clients.items():
                client.sendall(f"SET {key} older\r\n".encode() * BURST)
        with fault(away):
            began = time.monotonic()
            if reconnects:
                clients.update({key: connect() for key in list(clients)[::2]})
            # The kernel goes on sending these, even if a client closes its socket after a timeout.
            for key, client in clients.items():
                client.sendall(f"SET {key} older\r\n".encode())
            eventually(are_overwritten, "another node serves")
            eventually(lambda: has_lasted(away, time.monotonic() - began), "the fault has lasted")
        for client in clients.values():
            with suppress(ConnectionError):
                client.recv(100)
        eventually(self.servers.is_whole, "the cluster is whole again")
        self.assertEqual(other.mget(list(clients)), [b"newer"] * KEYS)

    def test_a_silent_machine(self):
        self.go_through(self.servers.silent, lambda away, _: self.servers.has_noticed_silence(away))

    def test_a_frozen_node(self):
        self.go_through(self.servers.frozen, lambda _, seconds: seconds > FROZEN_S, reconnects=True)

    @unittest.skipIf(os.environ.get("AGAINST"), "only Shoal forwards requests")
    def test_a_node_that_freezes_while_it_forwards(self):
        self.go_through(self.servers.frozen, lambda _, seconds: seconds > FROZEN_S, is_busy=True)

    def cut_off(self, has_rerouted, has_lasted):
        eventually(self.servers.is_whole, "the cluster is whole")
        other = self.servers.bystander("balanced", 1)
        keys = []

        def write_and_give_up(moment):
            for kind, (port, request) in WRITES.items():
                for index in range(6):
                    key = f"{moment}:{kind}:{index}"
                    keys.append(key)
                    with socket.create_connection((host(2), port), stage.PATIENCE_S) as client:
                        client.sendall(f"{request.format(key)}\r\n".encode())

        with self.servers.cut(2, 3):
            eventually(has_rerouted, "the links go through the third node")
            with self.servers.cut(2, 1):
                cut_at = time.monotonic()
                write_and_give_up("leased")
                eventually(lambda: "NO LEASE" in ask(2, 6379, "CLUSTER", "STATUS"), "its lease ends")
                unleased_at = time.monotonic()
                write_and_give_up("unleased")
                other.mset(dict.fromkeys(keys, "newer"))
                eventually(lambda: has_lasted(cut_at, unleased_at), "the cut has lasted")
        eventually(self.servers.is_whole, "the cluster is whole again")
        eventually(lambda: not self.servers.has_unsent_bytes(2), "its closed connections have sent all")
        self.assertEqual({key: value for key in keys if (value := other.get(key)) != b"newer"}, {})

    @unittest.skipIf(os.environ.get("AGAINST"), "only Shoal holds requests for other nodes")
    def test_requests_that_a_cut_off_node_holds(self):
        self.cut_off(lambda: True, lambda *_: self.servers.has_noticed_silence(2))

    @unittest.skipIf(os.environ.get("AGAINST"), "only Shoal holds requests for other nodes")
    def test_requests_on_their_way_through_a_third_node(self):
        self.cut_off(
            lambda: "only through another node" in ask(2, 6379, "CLUSTER", "STATUS"),
            lambda cut_at, unleased_at: (
                time.monotonic() > max(cut_at + RESENDING_S, unleased_at + UNLEASED_S)
            ),
        )


if __name__ == "__main__":
    with stage.own_network():
        if not unittest.main(exit=False, verbosity=0, warnings="ignore").result.wasSuccessful():
            sys.exit(1)
