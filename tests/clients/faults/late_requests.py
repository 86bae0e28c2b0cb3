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
from servers import Reference, Shoal, host
from workloads import KEYS, eventually

# Longer than it takes to be cut off.
FROZEN_S = 7


class LateRequests(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.servers = Reference() if os.environ.get("AGAINST") == "reference" else Shoal()

    def go_through(self, fault, has_lasted, reconnects=False):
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


if __name__ == "__main__":
    with stage.own_network():
        if not unittest.main(exit=False, verbosity=0, warnings="ignore").result.wasSuccessful():
            sys.exit(1)
