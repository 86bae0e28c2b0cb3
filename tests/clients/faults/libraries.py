"""Java's and Go's libraries and Valkey GLIDE on three nodes: behind HAProxy, through Sentinel, and as a cluster.

All work at once, with the settings of docs/clients.md. Each test has new clients, and those that use one node all use the same.

    CLIENTS='redisson|/cluster'   only the clients whose LIBRARY/MODE matches
    TESTS='kill|silent'           only the tests whose names match
"""

import os
import re
import signal
import sys
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import drivers
import stage
from drivers import Client, Connection, LibraryError
from haproxy import NODES
from servers import Reference, Shoal
from workloads import Locks, eventually, workloads_of


def failovers_of_redisson():
    return re.findall(r"master \S+ has been changed to \S+", drivers.log_of(drivers.JAVA))


class Libraries(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.servers = Reference() if os.environ.get("AGAINST") == "reference" else Shoal()
        cls.clients = [
            Client(library, mode, cls.servers.addresses(mode))
            for library, (_, modes) in drivers.LIBRARIES.items()
            for mode in modes
            if re.search(os.environ.get("CLIENTS", ""), f"{library}/{mode}")
        ]
        assert cls.clients, "CLIENTS matches no client"

    def setUp(self):
        if not re.search(os.environ.get("TESTS", ""), self.id()):
            self.skipTest("not chosen")
        eventually(self.servers.is_whole, "the cluster is whole")
        self.master = self.servers.master()
        self.other, self.spared = (number for number in NODES if number != self.master)
        self.enterContext(drivers.running(self.clients))
        self.workloads = []
        self.problems = []
        self.addCleanup(self.stop_work)

    def tearDown(self):
        if self.problems:
            self.fail("\n" + "\n".join(self.problems))

    def on_all(self, items, work):
        def attempt(item):
            try:
                work(item)
            except (LibraryError, AssertionError) as problem:
                self.problems.append(f"{item}: {problem}")

        with ThreadPoolExecutor(len(items) + 1) as pool:
            list(pool.map(attempt, items))

    def loops(self):
        return [(workload, loop) for workload in self.workloads for loop in workload.loops]

    def start_work(self, prefix):
        def prepare(client):
            self.workloads += workloads_of(client, prefix, self.servers.bystander(client.mode, self.spared))

        self.on_all(self.clients, prepare)
        for _, loop in self.loops():
            loop.start()
        self.await_work("at first")
        if any(client.library == "redisson" for client in self.clients):
            self.problems += [f"redisson, before any fault: {it}" for it in failovers_of_redisson()]

    def stop_work(self):
        for _, loop in self.loops():
            loop.is_over.set()
        for _, loop in self.loops():
            loop.join()

    def await_work(self, when):
        since = time.monotonic()
        stuck = self.loops()

        def all_work():
            stuck[:] = [(workload, loop) for workload, loop in stuck if not loop.works_since(since)]
            return not stuck

        with suppress(AssertionError):
            eventually(all_work, "all clients work")
        self.problems += [f"{workload} is stuck {when}: {loop.errors[-1:]}" for workload, loop in stuck]

    def report(self, fault, since):
        for client in self.clients:
            # After a lost reply, a lock waits for the end of its lease.
            loops = [
                (it, loop) for it, loop in self.loops() if it.client == client and not isinstance(it, Locks)
            ]
            if loops:
                wait_s, feature = max((loop.longest_wait_s(since), it.feature) for it, loop in loops)
                errors = sum(len(loop.errors) for _, loop in loops)
                print(f"measured: {fault}, {client}: waited {wait_s:.1f} s ({feature}), {errors} errors")

    def go_through(self, name, fault):
        with self.servers.balancing_to(self.master):
            self.start_work(name)
        for _, loop in self.loops():
            loop.errors.clear()
        began = time.monotonic()
        with fault:
            self.await_work("while the node is away")
        eventually(self.servers.is_whole, "the cluster is whole again")
        self.await_work("after the node's return")
        self.stop_work()
        self.report(name, began)
        self.problems += [f"{workload}: {it}" for workload, loop in self.loops() for it in loop.violations]
        self.on_all(self.workloads, lambda workload: workload.verify())

    def scans_replicas(self, client):
        """Jedis scans every node that it is shown. So does rueidis if all say that they are masters."""
        if client.mode != "cluster":
            return False
        if isinstance(self.servers, Reference):
            return client.library == "jedis"
        is_one_shard = "cluster-client-port" not in os.environ.get("DIRECTIVES", "")
        return is_one_shard and client.library in ("jedis", "rueidis")

    def check_without_faults(self, clients):
        keys = sorted(f"listed:{number}" for number in range(300))
        for mode in ("balanced", "cluster"):
            with self.servers.bystander(mode, self.spared) as writer:
                writer.flushall()
                for key in keys:
                    writer.set(key, 1)

        def count(client):
            connection = Connection(client)
            for operation in {"scan", "keys"}.intersection(connection.operations):
                found = connection.call(operation, "listed:*").split()
                if operation == "scan" and self.scans_replicas(client):
                    found = set(found)
                assert sorted(found) == keys, f"{operation} lists {len(found)} of {len(keys)} keys"
            if "size" in connection.operations:
                self.assertEqual(int(connection.call("size")), len(keys), "the number of keys")

        self.on_all(clients, count)
        self.on_all(clients, lambda client: Connection(client).call("check", f"check/{client}/"))

    def test_0_plain_clients_of_a_healthy_cluster(self):
        self.check_without_faults([client for client in self.clients if client.mode != "cluster"])

    def test_1_cluster_clients_of_a_healthy_cluster(self):
        self.check_without_faults([client for client in self.clients if client.mode == "cluster"])

    def test_2_a_killed_node(self):
        self.go_through("kill", self.servers.ended(self.master, signal.SIGKILL))

    def test_3_a_stopped_node(self):
        self.go_through("stop", self.servers.ended(self.master, signal.SIGTERM))

    def test_4_a_silent_machine(self):
        self.go_through("silence", self.servers.silent(self.master))

    def test_5_another_node_is_killed(self):
        self.go_through("other-node", self.servers.ended(self.other, signal.SIGKILL))


if __name__ == "__main__":
    with stage.own_network():
        result = unittest.main(exit=False, verbosity=0, warnings="ignore").result
        if not result.wasSuccessful() or len(result.skipped) == result.testsRun:
            sys.exit(1)
