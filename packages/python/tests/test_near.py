"""The near cache: invalidation, its bound, threads and fork."""

import ctypes
import gc
import json
import os
import pickle
import random
import threading
import time
import tracemalloc
from types import SimpleNamespace

import pytest
from support import INVALIDATION_S, eventually, in_child, warm

import shoal_cache


def test_it_hears_of_every_kind_of_change(cache, raw):
    changes = [
        "SET c:k 2",
        "INCR c:k",
        "DEL c:k",
        "PEXPIRE c:k 1",
        "RENAME c:k x",
        "TAG.DEL ANY t",
        "FLUSHALL",
    ]
    for change in changes:
        cache.set("k", 1, tags=["t"])
        warm(cache, "k", 1)
        raw.execute_command(*change.split())
        eventually(lambda: cache.get("k") != 1, INVALIDATION_S)


def test_only_keys_that_exist_are_asked_for_their_lifetime_and_tags(cache, other, monkeypatch):
    other.set("there", 1, tags=["t"])
    reader, sent = cache._reader.get(), []
    request = reader._request

    def recording(connection, commands):
        sent.extend(command[0] for command in commands)
        return request(connection, commands)

    cache.get("none")
    monkeypatch.setattr(reader, "_request", recording)
    keys = [*map(str, range(200)), "there"]
    # A read that meets the heartbeat goes another way.
    eventually(lambda: cache.get_many(keys) == {"there": 1} and sent)
    assert [name for name in sent if name != "CLIENT"] == ["MGET", "PTTL", "TAG.GET"]
    warm(cache, "there", 1)
    cache.delete_tagged("t")
    assert cache.get_many(keys) == {}


def test_thousands_of_invalidations_ahead_of_a_reply(open_cache, other):
    cache = open_cache(near="8mb")
    values = {str(number): 1 for number in range(2000)}
    other.set_many(values)
    eventually(lambda: cache.get_many(values) and cache.near_stats().keys == 2000)
    reader = cache._reader.get()
    with reader._turn:
        other.clear()
        assert reader._connection.request(["PING"]) == [b"PONG"]
    eventually(lambda: cache.near_stats().keys == 0, INVALIDATION_S)


def test_own_writes_and_lifetimes_need_no_invalidation(cache, monkeypatch):
    connection = cache._cluster.connection
    monkeypatch.setattr(cache._cluster, "connection", lambda at, hear=None: connection(at, hear and id))
    writes = [
        lambda: cache.set("k", 2),
        lambda: cache.incr("k"),
        lambda: cache.delete("k"),
        lambda: cache.delete_tagged("t"),
        cache.clear,
        lambda: (cache.touch("k", 0.3), cache.get("k"), time.sleep(0.4)),
    ]
    for write in writes:
        cache.set("k", 1, tags=["t"])
        warm(cache, "k", 1)
        write()
        assert cache.get("k") != 1


def test_a_write_during_a_read_keeps_the_old_value_out(open_cache):
    def loads(data):
        if data == b"1":
            cache.set("k", 2)
        return json.loads(data)

    cache = open_cache(near="1mb", serializer=SimpleNamespace(dumps=json.dumps, loads=loads))
    cache.set("k", 1)
    assert [cache.get("k"), cache.get("k")] == [1, 2]


@pytest.mark.parametrize("serializer", [json, pickle], ids=["json", "pickle"])
def test_callers_get_copies(open_cache, serializer):
    cache = open_cache(near="1mb", serializer=serializer)
    cache.set("k", {"list": []})
    for _ in range(3):
        cache.get("k")["list"].append(1)
    warm(cache, "k", {"list": []})


def test_memory_is_bounded_and_a_used_key_stays(shoal_server):
    cache = shoal_server.cache("c", near="256kb")
    for number in range(1000):
        cache.set(str(number), "x" * 100, tags=[f"tag {number}"])
    warm(cache, "0", "x" * 100)
    hits = cache.near_stats().hits
    tracemalloc.start()
    try:
        for number in range(1, 1000):
            cache.get_many(["0", str(number)])
        gc.collect()
        assert tracemalloc.get_traced_memory()[0] <= 256 * 1024
    finally:
        tracemalloc.stop()
    assert 250 * 1024 < cache.near_stats().bytes <= 256 * 1024
    assert cache.near_stats().hits - hits == 999


def test_it_empties_when_its_connection_ends(cache, raw):
    cache.set("k", 1)
    warm(cache, "k", 1)
    raw.client_kill_filter(_type="normal", skipme=True)
    eventually(lambda: cache.near_stats().keys == 0)
    assert cache.incr("k") == 2
    warm(cache, "k", 2)
    raw.set("c:k", 3)
    warm(cache, "k", 3)


@pytest.mark.parametrize("fork", [os.fork, ctypes.PyDLL(None).fork], ids=["python", "without_hooks"])
def test_a_child_has_its_own_near_cache(cache, other, fork):
    def child():
        assert cache.near_stats().keys == 0
        warm(cache, "k", 1)
        other.set("k", 2)
        warm(cache, "k", 2)

    cache.set("k", 1)
    warm(cache, "k", 1)
    in_child(child, fork)
    warm(cache, "k", 2)


def test_fork_while_threads_use_the_cache(cache, pool):
    done = threading.Event()

    def use(key):
        for value in range(5):
            cache.set(key, [key, value])
            assert cache.get(key) == cache.get(key) == [key, value]

    def keep_using(key):
        while not done.is_set():
            use(key)

    use("first")
    threads = [pool.submit(keep_using, str(number)) for number in range(3)]
    try:
        for _ in range(10):
            in_child(lambda: use("child"))
    finally:
        done.set()
    for thread in threads:
        thread.result()


@pytest.mark.parametrize("closes", [True, False])
def test_a_client_leaves_no_thread_or_socket(shoal_url, closes):
    threads = set(threading.enumerate())
    descriptors = len(os.listdir("/proc/self/fd"))
    client = shoal_cache.connect(shoal_url)
    client.cache("c", near="1mb").get_or_compute("k", lambda: 1)
    if closes:
        client.close()
        with pytest.raises(shoal_cache.Error, match="closed"):
            client.cache("c", near="1mb").get("k")
    else:
        del client
        gc.collect()
    eventually(lambda: set(threading.enumerate()) <= threads)
    assert len(os.listdir("/proc/self/fd")) <= descriptors


@pytest.mark.parametrize("seed", [1, 2])
def test_random_use_leaves_nothing_stale(open_cache, raw, pool, seed):
    """Threads load from a database, change it and invalidate. Afterwards, every cache must agree with it."""
    caches = [open_cache(node, near=near) for node, near in enumerate(["1mb", "1mb", "5kb"])]
    database = dict.fromkeys("abcdef", 0)

    def change(key, rng):
        database[key] = rng.random()
        cache = rng.choice(caches)
        removals = [lambda: cache.delete(key), lambda: cache.delete_tagged(f"row:{key}"), cache.clear]
        rng.choices(removals, [4, 4, 1])[0]()

    def read(cache, key, rng=None):
        def load():
            value = database[key]
            if rng is not None and rng.random() < 0.3:
                change(key, rng)
            return value

        return cache.get_or_compute(key, load, tags=[f"row:{key}"])

    def work(thread_seed):
        rng = random.Random(thread_seed)
        # Rounds are short, as a later removal would hide a stale value.
        for _ in range(4):
            key = rng.choice("abcdef")
            if rng.random() < 0.3:
                change(key, rng)
            read(rng.choice(caches), key, rng)
        rng.choice(caches).get_many(database)

    for step in range(40):
        if step % 8 == 7:
            raw.client_kill_filter(_type="normal", skipme=True)
        list(pool.map(work, [f"{seed} {step} {thread}" for thread in range(6)]))
        eventually(
            lambda: all(read(one, key) == database[key] for one in caches for key in database), INVALIDATION_S
        )
    assert all(cache.near_stats().hits > 20 for cache in caches)
