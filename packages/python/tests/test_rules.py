"""The cache in a database that has the rules or the quota of a named cache."""

import time

import pytest
from support import eventually, loading, never

import shoal_cache


@pytest.fixture
def rules(raw):
    yield lambda settings: raw.execute_command("CACHE", "SET", "ruled", "db=0", *settings.split())
    raw.execute_command("CACHE", "DROP", "ruled")


@pytest.fixture
def stale(rules, other, raw):
    rules("stale=1h tombstone=1h")
    other.set("k", "old", ttl=0.01, tags=["old"])
    eventually(lambda: not raw.exists("c:k"))


def await_release(raw):
    eventually(lambda: not raw.execute_command("ITEM.LOCKS"), 15)


def is_served(raw):
    # One reader a second gets a miss.
    return b'"old"' in [raw.get("c:k") for _ in range(5)]


@pytest.mark.parametrize(
    "settings", ["tombstone=1h", "stale=1h", "ttl=1h sliding=yes", "ttl=1h sliding=yes tombstone=1h stale=1h"]
)
def test_a_failed_load_hinders_no_later_write(rules, cache, raw, settings):
    rules(settings)
    for key in ("set", "computed"):
        with pytest.raises(ZeroDivisionError):
            cache.get_or_compute(key, lambda: 1 / 0)
    await_release(raw)
    cache.set("set", 1)
    assert cache.get("set") == 1
    for value in range(2):
        cache.get_or_compute("computed", lambda value=value: value)
        assert cache.get_or_compute("computed", never) == value
        assert raw.ttl("c:computed") in (range(3400, 3601) if "ttl" in settings else [-1])
        cache.delete("computed")


def test_a_stale_value_is_served_during_a_load(stale, cache, other, raw):
    with loading(cache, "k", "new", ttl=900, tags=["new"]):
        assert is_served(raw)
    assert other.get("k") == "new"
    assert raw.keys() == [b"c:k"]
    assert 700 < raw.ttl("c:k") <= 900
    assert other.delete_tagged("new") == 1


def test_a_stale_value_outlasts_a_failed_load(stale, cache, raw):
    with pytest.raises(ZeroDivisionError):
        cache.get_or_compute("k", lambda: 1 / 0)
    await_release(raw)
    assert is_served(raw)
    assert raw.keys() == []


@pytest.mark.parametrize("change", ["DEL c:k", "TAG.DEL ANY old", "TAG.DEL ANY new", "FLUSHALL", "SET c:k 1"])
def test_a_change_wins_over_the_refresh_of_a_stale_value(stale, cache, other, raw, change):
    with loading(cache, "k", "outdated", tags=["new"]):
        raw.execute_command(*change.split())
    await_release(raw)
    assert other.get("k") == other.get("k") == (1 if "SET" in change else None)


def test_near_hits_do_not_let_a_sliding_key_expire(rules, cache):
    rules("ttl=6s sliding=yes")
    cache.set("k", 1)
    end = time.monotonic() + 7
    eventually(lambda: "k" not in cache or time.monotonic() > end)
    assert "k" in cache
    assert cache.near_stats().hits


def test_a_quota_does_not_evict_a_placeholder(rules, cache, other):
    rules("maxmemory=2mb policy=allkeys-lru")
    values = {str(number): "x" * 50_000 for number in range(200)}
    with loading(cache, "k", 1):
        other.set_many(values)
        eventually(lambda: len(other.get_many(values)) < 100)
        other.delete_many(values)
    assert other.get("k") == 1


def test_a_quota_that_fills_during_a_load(rules, cache, other, raw):
    rules("maxmemory=2mb policy=noeviction")
    values = {str(number): "x" * 50_000 for number in range(200)}
    with loading(cache, "k", 1) as load, pytest.raises(shoal_cache.OutOfMemory):
        other.set_many(values)
    assert load.result() == cache.get_or_compute("k", lambda: 1) == 1
    await_release(raw)
    other.delete_many(values)
    eventually(lambda: cache.get_or_compute("k", lambda: 1) and "k" in other)


def test_the_url_selects_the_database(shoal_server):
    with shoal_cache.connect(f"{shoal_server.url}/1") as client:
        cache = client.cache("c", near="1mb")
        assert cache.get_or_compute("k", lambda: 1) == cache.get("k") == 1
    assert "k" not in shoal_server.cache("c")
