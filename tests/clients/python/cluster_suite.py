"""redis-py's cluster client against three nodes, as one shard and as three, and its client for sentinels."""

import asyncio
import os
import time
import unittest

import redis
import redis.asyncio
from redis.cluster import ClusterNode, LoadBalancingStrategy, RedisCluster
from redis.sentinel import MasterNotFoundError, Sentinel

PORTS = [int(port) for port in os.environ["CLUSTER_PORTS"].split()]
SPARE_PORTS = [int(port) for port in os.environ["SPARE_PORTS"].split()]


def set_client_ports(client_ports):
    """Gives the nodes these values of cluster-client-port, and waits until each knows those of the others."""
    nodes = [redis.Redis(port=port) for port in PORTS]
    for node, port in zip(nodes, client_ports, strict=True):
        node.config_set("cluster-client-port", port)
    wanted, deadline = set(filter(None, client_ports)), time.monotonic() + 60
    for node in nodes:
        while {holders[2][1] for holders in node.execute_command("CLUSTER", "SLOTS")} - set(PORTS) != wanted:
            assert time.monotonic() < deadline, "the ports are not announced"
            time.sleep(0.05)
        node.close()


def configure(**directives):
    for port in PORTS:
        node = redis.Redis(port=port)
        for name, value in directives.items():
            node.config_set(name.replace("_", "-"), value)
        node.close()


def replies(of_nodes):
    """redis-py returns a single node's reply as it is."""
    return list(of_nodes.values()) if isinstance(of_nodes, dict) else [of_nodes]


class Cluster:
    """The tests, for each way to treat requests for keys of other nodes."""

    redirect = "forward"
    view = "standalone"
    ports = PORTS
    primaries = 3

    def setUp(self):
        configure(redirect=self.redirect, cluster_view=self.view)
        self.r = RedisCluster(startup_nodes=[ClusterNode("127.0.0.1", PORTS[0])], decode_responses=True)
        self.r.flushall()

    def tearDown(self):
        self.r.close()

    def test_all_nodes_are_known(self):
        self.assertEqual({node.port for node in self.r.get_nodes()}, set(self.ports))
        self.assertEqual(len(self.r.get_primaries()), self.primaries)
        self.assertEqual(len(self.r.cluster_nodes()), 3)
        self.assertEqual(self.r.cluster_info()["cluster_state"], "ok")
        self.assertTrue(self.r.cluster_shards())

    def test_keys_are_found_wherever_they_are(self):
        for i in range(200):
            self.assertTrue(self.r.set(f"k{i}", i))
        for i in range(200):
            self.assertEqual(self.r.get(f"k{i}"), str(i))
        self.assertEqual(self.r.delete(*[f"k{i}" for i in range(100)]), 100)
        self.assertTrue(self.r.mset_nonatomic({f"m{i}": i for i in range(50)}))
        self.assertEqual(self.r.mget_nonatomic([f"m{i}" for i in range(50)]), [str(i) for i in range(50)])
        self.assertEqual(self.r.cluster_keyslot("k1"), self.r.keyslot("k1"))
        self.assertEqual(self.r.cluster_countkeysinslot(self.r.keyslot("m1")), 1)
        self.assertEqual(self.r.cluster_get_keys_in_slot(self.r.keyslot("m1"), 10), ["m1"])

    def test_pipelines_and_scripts(self):
        pipe = self.r.pipeline()
        for i in range(100):
            pipe.set(f"p{i}", i)
            pipe.get(f"p{i}")
        answers = pipe.execute()
        self.assertEqual(answers[1::2], [str(i) for i in range(100)])
        script = self.r.register_script("return redis.call('incr', KEYS[1])")
        for i in range(10):
            self.assertEqual(script(keys=[f"n{i}"]), 1)

    def test_functions_are_changed_at_every_node(self):
        code = "#!lua name=lib\nredis.register_function('add', function(k, a) return redis.call('incrby', k[1], a[1]) end)"
        self.assertEqual(replies(self.r.function_load(code)), self.primaries * ["lib"])
        self.assertEqual([self.r.fcall("add", 1, f"f{i}", i) for i in range(10)], list(range(10)))
        with self.assertRaisesRegex(redis.ResponseError, "already exists"):
            self.r.function_load(code)
        self.assertEqual(replies(self.r.function_delete("lib")), self.primaries * [True])
        with self.assertRaisesRegex(redis.ResponseError, "not found"):
            self.r.function_delete("lib")

    def test_replicas_are_read(self):
        reader = RedisCluster(
            startup_nodes=[ClusterNode("127.0.0.1", PORTS[1])], decode_responses=True, load_balancing_strategy=LoadBalancingStrategy.ROUND_ROBIN
        )
        for i in range(100):
            self.r.set(f"r{i}", i)
            self.assertEqual(reader.get(f"r{i}"), str(i))
        reader.close()

    def test_asyncio(self):
        async def talk():
            async with redis.asyncio.RedisCluster(host="127.0.0.1", port=PORTS[2], decode_responses=True) as r:
                await asyncio.gather(*[r.set(f"a{i}", i) for i in range(50)])
                return await asyncio.gather(*[r.get(f"a{i}") for i in range(50)])

        self.assertEqual(asyncio.run(talk()), [str(i) for i in range(50)])

    def test_each_key_counts_once(self):
        keys = sorted(f"k{i}" for i in range(200))
        for key in keys:
            self.r.set(key, 1)
        self.assertEqual(self.r.dbsize(target_nodes=RedisCluster.PRIMARIES), 200)
        self.assertEqual(sorted(self.r.keys(target_nodes=RedisCluster.PRIMARIES)), keys)
        self.assertEqual(sorted(self.r.scan_iter(count=20)), keys)
        if self.redirect == "forward":
            with redis.Redis(port=PORTS[0], decode_responses=True) as plain:
                self.assertEqual(sorted(plain.scan_iter(count=20)), keys)
                self.assertEqual(plain.dbsize(), 200)


class ByDefault(Cluster, unittest.TestCase):
    primaries = 1


class AtClientPorts(Cluster, unittest.TestCase):
    ports = SPARE_PORTS

    @classmethod
    def setUpClass(cls):
        cls.addClassCleanup(set_client_ports, [0, 0, 0])
        set_client_ports(SPARE_PORTS)


class Redirecting(Cluster, unittest.TestCase):
    redirect = "moved"
    view = "cluster"


class BySentinel(unittest.TestCase):
    def setUp(self):
        configure(redirect="forward", cluster_view="standalone")

    def test_all_sentinels_name_one_master(self):
        named = {Sentinel([("127.0.0.1", port)]).discover_master("mymaster") for port in PORTS}
        self.assertEqual(len(named), 1, named)

    def test_a_node_is_found(self):
        sentinel = Sentinel([("127.0.0.1", port) for port in PORTS], min_other_sentinels=2)
        self.assertIn(sentinel.discover_master("mymaster"), [("127.0.0.1", port) for port in PORTS])
        with self.assertRaises(MasterNotFoundError):
            sentinel.discover_master("other")
        master, reader = (find("mymaster", decode_responses=True) for find in (sentinel.master_for, sentinel.slave_for))
        self.assertTrue(master.set("by:sentinel", "found"))
        self.assertEqual(reader.get("by:sentinel"), "found")


if __name__ == "__main__":
    try:
        unittest.main()
    finally:
        configure(redirect="forward", cluster_view="standalone")
