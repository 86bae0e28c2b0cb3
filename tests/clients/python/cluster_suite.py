"""redis-py's cluster client against three nodes, forwarding and redirecting, and its client for sentinels."""

import asyncio
import os
import unittest

import redis
import redis.asyncio
from redis.cluster import ClusterNode, LoadBalancingStrategy, RedisCluster
from redis.sentinel import MasterNotFoundError, Sentinel

PORTS = [int(port) for port in os.environ["CLUSTER_PORTS"].split()]


def configure(**directives):
    for port in PORTS:
        node = redis.Redis(port=port)
        for name, value in directives.items():
            node.config_set(name.replace("_", "-"), value)
        node.close()


class Cluster:
    """The tests, for each way to treat requests for keys of other nodes."""

    redirect = None

    def setUp(self):
        configure(redirect=self.redirect, cluster_view="cluster")
        self.r = RedisCluster(startup_nodes=[ClusterNode("127.0.0.1", PORTS[0])], decode_responses=True)
        self.r.flushall()

    def tearDown(self):
        self.r.close()

    def test_all_nodes_are_known(self):
        self.assertEqual({node.port for node in self.r.get_primaries()}, set(PORTS))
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
        self.assertEqual(list(self.r.function_load(code).values()), 3 * ["lib"])
        self.assertEqual([self.r.fcall("add", 1, f"f{i}", i) for i in range(10)], list(range(10)))
        with self.assertRaisesRegex(redis.ResponseError, "already exists"):
            self.r.function_load(code)
        self.assertEqual(list(self.r.function_delete("lib").values()), 3 * [True])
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


class Forwarding(Cluster, unittest.TestCase):
    redirect = "forward"


class Redirecting(Cluster, unittest.TestCase):
    redirect = "moved"

    def test_each_node_is_asked_for_what_it_has(self):
        for i in range(200):
            self.r.set(f"k{i}", i)
        self.assertEqual(self.r.dbsize(target_nodes=RedisCluster.PRIMARIES), 200)
        self.assertEqual(len(list(self.r.scan_iter(count=20))), 200)
        self.assertEqual(len(self.r.keys("k*", target_nodes=RedisCluster.PRIMARIES)), 200)


class ByDefault(unittest.TestCase):
    def test_each_key_counts_once_beside_a_plain_client(self):
        configure(redirect="forward", cluster_view="standalone")
        keys = sorted(f"k{i}" for i in range(200))
        address = {"host": "127.0.0.1", "port": PORTS[0], "decode_responses": True}
        with RedisCluster(**address) as cluster, redis.Redis(**address) as plain:
            plain.flushall()
            for key in keys:
                cluster.set(key, 1)
                self.assertEqual(plain.get(key), "1")
            self.assertEqual(cluster.dbsize(target_nodes=RedisCluster.PRIMARIES), 200)
            self.assertEqual(sorted(cluster.keys(target_nodes=RedisCluster.PRIMARIES)), keys)
            self.assertEqual(sorted(cluster.scan_iter(count=20)), keys)
            self.assertEqual(sorted(plain.scan_iter(count=20)), keys)
            self.assertEqual(plain.dbsize(), 200)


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
