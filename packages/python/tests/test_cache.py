"""Reads, writes, tags, serializers and limits."""

import asyncio
import json
import marshal
import pickle
import random
from collections import Counter
from datetime import date, timedelta
from http import HTTPStatus
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from support import eventually, loading, never, start, warm

import shoal_cache


def test_values_come_back(cache, other):
    for value in [None, False, 0, 2**70, 1.5, "", "żółć\r\n", [1, [2]], {"a": {"b": None}}]:
        cache.set("ключ", value)
        for reader in (other, cache, cache):
            assert repr(reader.get("ключ", "missing")) == repr(value)
    assert cache.delete("ключ")
    assert not cache.delete("ключ")
    assert cache.get("ключ", "missing") == "missing"


def test_lifetimes(cache, raw):
    cache.set("k", 1, ttl=timedelta(hours=1))
    assert 3400 < raw.ttl("c:k") <= 3600
    assert cache.touch("k", None)
    assert raw.ttl("c:k") == -1
    assert cache.touch("k", 0.0001)
    eventually(lambda: "k" not in cache)
    assert not cache.touch("k", 1)


def test_many_keys(cache, other):
    values = {str(number): number for number in range(1100)}
    cache.set_many(values)
    assert cache.get_many([*values, "missing"]) == other.get_many(values) == values
    cache.delete_many(list(values)[1:])
    assert cache.get_many(values) == {"0": 0}


def test_add_and_incr_are_atomic(cache, other, raw, pool):
    with pytest.raises(KeyError):
        cache.incr("n")
    assert sum(pool.map(lambda one: one.add("n", 0, ttl=900, tags=["t"]), [cache, other] * 8)) == 1
    assert sorted(pool.map(lambda one: one.incr("n"), [cache, other] * 30)) == list(range(1, 61))
    assert raw.ttl("c:n") > 0
    assert cache.delete_tagged("t") == 1


@pytest.mark.parametrize("serializer", [json, pickle])
def test_incr_is_one_command(open_cache, serializer, raw, monkeypatch):
    cache = open_cache(serializer=serializer)
    cache.set("n", -2)
    assert serializer.loads(raw.get("c:n")) == -2
    cache.incr("n")
    request = Mock(wraps=cache._cluster.request)
    monkeypatch.setattr(cache._cluster, "request", request)
    assert [cache.incr("n"), cache.incr("n", 300)] == [0, 300]
    with pytest.raises(KeyError):
        cache.incr("missing")
    assert [len(call.args) for call in request.call_args_list] == [1, 1, 1]
    assert cache.get_many(["n", "missing"]) == {"n": 300}


@pytest.mark.parametrize("serializer", [json, pickle, marshal])
def test_incr_takes_any_number(open_cache, serializer):
    cache = open_cache(serializer=serializer)
    for value, delta in [(2**63 - 1, 1), (2**63, -1), (1, 2**70), (0.5, 1), (1, 0.5), (True, 1), (49, 1)]:
        cache.set("n", value)
        assert type(cache.get("n")) is type(value)
        assert cache.incr("n", delta) == cache.get("n") == value + delta
    with loading(cache, "slow", 1), pytest.raises(KeyError):
        cache.incr("slow")


def test_tags_span_caches_and_clear_does_not(server, raw):
    with shoal_cache.connect(server.url) as client:
        pages, users = client.cache("pages", near="1mb"), client.cache("users", near="1mb")
        for cache in (pages, users):
            cache.set("tagged", 1, tags=["a", "b"])
            cache.set("plain", 2)
            warm(cache, "tagged", 1)
        assert pages.delete_tagged("b", "unused") == 2
        assert "tagged" not in users
        pages.clear()
        assert raw.keys() == [b"users:plain"]


@pytest.mark.parametrize(
    "value",
    [{7: 250}, {None: 1}, (1, 2), Counter("a"), HTTPStatus.OK, "\ud83d\ude00"],
    ids=ascii,
)
def test_what_json_would_change_is_refused(cache, value):
    for whole in [value, [{"nested": value}]]:
        with pytest.raises(TypeError, match="JSON would turn"):
            cache.set("k", whole)
        with pytest.raises(TypeError, match="JSON would turn"):
            cache.get_or_compute("k", lambda whole=whole: whole)
    assert "k" not in cache


def test_odd_numbers_and_text_come_back(cache):
    value = [float("nan"), float("-inf"), -0.0, 1.0, True, "\udc80", "\U0001f600"]
    cache.set("k", value)
    assert ascii(cache.get("k")) == ascii(value)


def test_pickle_is_by_choice_only(cache, open_cache, caplog):
    value = {date(2020, 1, 2): {b"x"}}
    with pytest.raises(TypeError):
        cache.set("k", value)
    pickled = open_cache(near="1mb", serializer=pickle)
    pickled.set("k", value)
    warm(pickled, "k", value)
    assert "k" not in cache
    assert "unreadable" in caplog.text
    assert cache.get_or_compute("k", lambda: 1) == cache.get_or_compute("k", never) == 1


def test_large_values_with_a_custom_serializer(open_cache):
    cache = open_cache(near="1mb", serializer=SimpleNamespace(dumps=bytes, loads=bytes))
    cache.set("empty", b"")
    warm(cache, "empty", b"")
    large = random.Random(1).randbytes(30_000_000)
    cache.set("set", large)
    cache.get_or_compute("computed", lambda: large)
    assert [cache.get(key) == large for key in ("set", "computed")] == [True, True]
    assert cache.near_stats().bytes < 2000
    with pytest.raises(ValueError, match="must not begin"):
        cache.set("k", b"\xffshoal-loading:")


def test_an_error_reply_leaves_the_connection_in_step(cache, other, raw):
    raw.rpush("c:list", 1)
    cache.set_many({"a": 1, "b": 2})
    for reader in (cache, other):
        with pytest.raises(shoal_cache.Error, match="WRONGTYPE"):
            reader.get("list")
        with pytest.raises(shoal_cache.Error, match="WRONGTYPE"):
            reader._cluster.request(("GET", "c:list"), ("GET", "c:a"))
        assert reader.get("b") == 2
        assert reader.get_many(["list", "a"]) == {"a": 1}


def test_full_memory(nodes):
    value = "x" * 200_000
    with start(nodes, maxmemory="24mb", maxmemory_policy="noeviction") as server:
        cache = server.cache("c", near="1mb")
        with pytest.raises(shoal_cache.OutOfMemory):
            for number in range(1000):
                cache.set(str(number), value)
        keys = [f"computed {number}" for number in range(200)]
        assert all(cache.get_or_compute(key, lambda: value) == value for key in keys)
        assert not all(key in cache for key in keys)
        warm(cache, "0", value)
        cache.clear()
        eventually(lambda: cache.get_or_compute("k", lambda: value) and "k" in cache)


def test_the_near_cache_hears_of_evictions(nodes):
    with start(nodes, maxmemory="24mb", maxmemory_policy="volatile-ttl") as server:
        cache = server.cache("c", near="1mb")
        cache.set("first", 1, ttl=600)
        warm(cache, "first", 1)
        for number in range(1500):
            cache.set(str(number), "x" * 200_000, ttl=6000)
            if cache.near_stats().keys == 0:
                break
        assert "first" not in cache


def test_bad_arguments_are_named(shoal_server):
    url = shoal_server.url
    cache = shoal_server.cache("c")
    calls = {
        "key must be a str": lambda: cache.get(7),
        "keys must be a list": lambda: cache.delete_many("abc"),
        "tags must be a list": lambda: cache.set("k", 1, tags="abc"),
        "tag must be a str": lambda: cache.delete_tagged(["a"]),
        "ttl must be positive": lambda: cache.get_or_compute("k", never, ttl=0),
        "ttl must be a number": lambda: cache.set("k", 1, ttl="60"),
        "near must be": lambda: shoal_server.cache("d", near="lots"),
        "cache's name": lambda: shoal_server.cache("a:b"),
        "already open": lambda: shoal_server.cache("c", near=100),
        "dumps and loads": lambda: shoal_server.cache("d", serializer="pickle"),
        "at least one URL": lambda: shoal_cache.connect([]),
        "needs a URL": lambda: shoal_cache.connect(None),
        "needs aget_or_compute": lambda: cache.get_or_compute("a", lambda: asyncio.sleep(0)),
        "schemes": lambda: shoal_cache.connect("cache"),
        "no host": lambda: shoal_cache.connect("redis://"),
        "number of a database": lambda: shoal_cache.connect(f"{url}/pages"),
        "only in host and port": lambda: shoal_cache.connect([url, f"{url}/1"]),
        "decode_responses": lambda: shoal_cache.connect(url, decode_responses=True),
        "pasword": lambda: shoal_cache.connect(url, pasword="x"),
    }
    for message, call in calls.items():
        with pytest.raises((TypeError, ValueError), match=message):
            call()
    with pytest.raises(shoal_cache.Error, match="tag"):
        cache.get_or_compute("k", never, tags=["t" * 2000])
    with pytest.raises(shoal_cache.Error, match="out of range"):
        shoal_cache.connect(f"{url}/999").cache("c").get_or_compute("k", never)
