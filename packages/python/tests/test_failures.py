"""Nodes that are killed, stopped or silent."""

import asyncio
from contextlib import ExitStack, contextmanager

import pytest
import redis
from support import eventually, loading, lock_waiters, never, silenced, start, warm

import shoal_cache


@contextmanager
def failed(node, failure):
    if failure == "silence":
        with silenced(node.pid):
            yield
    else:
        getattr(node, failure)()
        assert node.pid is None
        yield
        node.start()


@pytest.mark.parametrize("failure", ["kill", "stop", "silence"])
def test_a_client_moves_to_a_node_that_it_was_not_told_of(failure, pool):
    with (
        start(3) as server,
        shoal_cache.connect(server.nodes[0].url, timeout=5) as client,
        shoal_cache.connect(server.nodes[1].url, timeout=15) as survivor,
        redis.from_url(server.nodes[1].url, socket_timeout=30) as raw,
    ):
        caches = [client.cache("c", near="1mb"), survivor.cache("c", near="1mb")]
        keys = [str(number) for number in range(30)]

        def check(value):
            for cache in caches:
                for key in keys:
                    warm(cache, key, value)

        def change(value):
            raw.mset({f"c:{key}": value for key in keys})
            check(value)

        change(1)
        with ExitStack() as failures:
            with loading(caches[0], "slow", "once"):
                waiter = pool.submit(caches[1].get_or_compute, "slow", never)
                eventually(lambda: lock_waiters(raw))
                failures.enter_context(failed(server.nodes[0], failure))
                caches[0].set("written", True)
                change(2)
            assert waiter.result() == "once"
            assert caches[1].get("written")
        change(3)


def test_the_cache_of_a_local_cluster_outlasts_a_failover():
    with shoal_cache.start(nodes=3) as server:
        cache = server.cache("c")
        cache.get("k")
        first = cache._cluster._addresses[0]
        next(node for node in server.nodes if not node.url.endswith(str(first))).kill()
        values = {str(number): number for number in range(30)}
        assert cache.get_many(values) == {}
        assert cache._cluster._addresses[0] == first


def test_the_loader_runs_without_a_majority():
    with start(3) as server:
        cache = server.cache("c", near="1mb")
        cache.set("k", "cached")
        warm(cache, "k", "cached")
        server.nodes[1].kill()
        server.nodes[2].kill()
        eventually(lambda: cache.get_or_compute("k", lambda: "loaded") == "loaded", 25)
        assert cache.get_or_compute("k", never) == "loaded"


def test_the_loader_runs_without_a_server(shoal_server):
    with shoal_cache.connect(shoal_server.url) as client:
        cache = client.cache("c", near="1mb")
        cache.set("k", "cached")
        warm(cache, "k", "cached")
        with loading(cache, "slow", 1) as load:
            shoal_server.close()
        assert load.result() == 1
        eventually(lambda: cache.near_stats().keys == 0)
        assert cache.get_or_compute("k", lambda: 2) == 2
        assert asyncio.run(cache.aget_or_compute("other", lambda: asyncio.sleep(0, 3))) == 3
        for call in (cache.get, cache.delete, cache.delete_tagged):
            with pytest.raises(shoal_cache.Unavailable, match="refused"):
                call("missing")


def test_results_are_kept_briefly_in_an_outage(shoal_server):
    shoal_server.close()
    with shoal_cache.connect(shoal_server.url) as client:
        cache = client.cache("c", near="1mb", outage_ttl=900)
        for loader in (lambda: [1], never):
            for key in "abc":
                assert cache.get_or_compute(key, loader, tags=iter([key, key])) == [1]
        cache.get_or_compute("a", never).clear()
        assert asyncio.run(cache.aget_or_compute("a", never)) == [1]
        for remove, key in [(cache.delete, "a"), (cache.delete_tagged, "b")]:
            with loading(cache, f"{key}{key}", 1, tags=[f"{key}{key}"]):
                for name in (key, f"{key}{key}"):
                    with pytest.raises(shoal_cache.Unavailable):
                        remove(name)
            assert [cache.get_or_compute(name, lambda: 2) for name in (key, f"{key}{key}")] == [2, 2]
        assert cache.get_or_compute("c", never) == [1]
        for brief, ttl in [(cache, 0.05), (client.cache("brief", near="1mb", outage_ttl=0.05), None)]:
            brief.get_or_compute("k", lambda: 1, ttl=ttl)
            eventually(lambda brief=brief: brief.get_or_compute("k", lambda: 2) == 2, 4)
        for strict in (client.cache("strict", near="1mb", outage_ttl=0), client.cache("far")):
            assert [strict.get_or_compute("k", lambda n=n: n) for n in (1, 2)] == [1, 2]


def test_waiters_share_one_load_in_an_outage(shoal_server, pool):
    shoal_server.close()
    with shoal_cache.connect(shoal_server.url) as client:
        cache = client.cache("c", near="1mb", outage_ttl=900)
        with loading(cache, "k", 1):
            misses = cache.near_stats().misses
            waiters = [pool.submit(cache.get_or_compute, "k", never) for _ in range(8)]
            eventually(lambda: cache.near_stats().misses >= misses + 8)
        assert [waiter.result() for waiter in waiters] == [1] * 8


def test_what_was_kept_goes_once_the_cluster_answers(shoal_server):
    cache = shoal_server.cache("c", near="1mb", outage_ttl=900)
    cache.set("k", "cached")
    with silenced(shoal_server.pid):
        assert cache.get_or_compute("k", lambda: "loaded") == "loaded"
        assert cache.get_or_compute("k", never) == "loaded"
    eventually(lambda: cache.get("other", "missing"))
    assert cache.get("k") == "cached"


def test_a_silent_server_is_not_waited_for_again_until_it_answers(shoal_server, monkeypatch):
    cache = shoal_server.cache("c", near="1mb")
    cache.set("k", "cached")
    warm(cache, "k", "cached")
    with silenced(shoal_server.pid), monkeypatch.context() as patch:
        with pytest.raises(shoal_cache.Unavailable):
            cache.delete_tagged("t")
        eventually(lambda: cache.near_stats().keys == 0)
        patch.setattr(cache._cluster, "_take", lambda _: pytest.fail("a request was sent"))
        assert cache.get_or_compute("k", lambda: "loaded") == "loaded"
    warm(cache, "k", "cached")


def test_near_hits_end_before_a_long_timeout(shoal_server, pool):
    with shoal_cache.connect(shoal_server.url, timeout=100) as client:
        cache = client.cache("c", near="1mb")
        cache.set("k", 1)
        warm(cache, "k", 1)
        misses = cache.near_stats().misses
        with silenced(shoal_server.pid):
            reads = pool.submit(eventually, lambda: cache.get("k") and cache.near_stats().misses > misses)
            eventually(lambda: cache.near_stats().misses > misses, 15)
        reads.result()


def test_a_write_without_a_reply_is_not_repeated(shoal_server):
    cache = shoal_server.cache("c")
    cache.get("k")
    with silenced(shoal_server.pid), pytest.raises(shoal_cache.Unavailable, match="may or may not"):
        cache.add("k", 1)


def test_a_removal_by_tag_may_outlast_the_timeout(shoal_server):
    cache = shoal_server.cache("c")
    cache.set("k", 1, tags=["t"])
    with redis.from_url(shoal_server.url) as raw:
        raw.client_pause(3000, all=False)
    assert cache.delete_tagged("t") == 1


def test_a_node_that_cannot_save_is_still_read(tmp_path):
    with start(1, dir=str(tmp_path), save="3600 1") as server, redis.from_url(server.url) as raw:
        raw.set("c:k", 1)
        (tmp_path / "dump.rdb").mkdir()
        raw.bgsave()
        eventually(lambda: raw.info()["rdb_last_bgsave_status"] == "err")
        with shoal_cache.connect(server.url) as client:
            assert client.cache("c").get("k") == 1
            assert client.cache("c").get_or_compute("other", lambda: 2) == 2
            with pytest.raises(shoal_cache.ReadOnly, match="MISCONF"):
                client.cache("c").set("k", 2)
        (tmp_path / "dump.rdb").rmdir()
