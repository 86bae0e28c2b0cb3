"""The Django backend, as Django's own features use it."""

import asyncio
import os
import uuid
from urllib.parse import urlsplit

import django
import pytest
import redis
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured
from django.http import HttpResponse
from django.template import Context, Engine
from django.test import RequestFactory, override_settings
from django.views.decorators.cache import cache_page
from support import eventually, loading, never

import shoal_cache
from shoal_cache.django import ShoalCache

settings.configure(SECRET_KEY="test", ALLOWED_HOSTS=["testserver"])
django.setup()


def configured(location, **options):
    options = {"serializer": "pickle", "near": "1mb", **options}
    default = {"BACKEND": "shoal_cache.django.ShoalCache", "LOCATION": location, "OPTIONS": options}
    return override_settings(CACHES={"default": default})


@pytest.fixture
def backend(server, raw):
    with configured([node.url for node in server.nodes], timeout=10):
        caches["default"].clear()
        yield caches["default"]


def page():
    view = cache_page(900)(lambda request: HttpResponse(uuid.uuid4().hex))
    return view(RequestFactory().get("/")).content


def test_pages_fragments_and_sessions(backend, raw):
    first = page()
    assert page() == first
    engine = Engine(libraries={"cache": "django.templatetags.cache"})
    template = engine.from_string("{% load cache %}{% cache 900 part %}<b>{{ n }}{% endcache %}")
    assert [template.render(Context({"n": n})) for n in (1, 2)] == ["<b>1", "<b>1"]
    session = SessionStore()
    session["user"] = 7
    session.save()
    assert SessionStore(session.session_key)["user"] == 7
    raw.set("job", 1)
    backend.clear()
    assert raw.keys() == [b"job"]
    assert page() != first


def test_timeouts(backend, raw):
    backend.set("k", 1)
    assert 200 < raw.ttl("django::1:k") <= 300
    assert backend.touch("k", None)
    assert raw.ttl("django::1:k") == -1
    assert not backend.add("k", 2, 0)
    backend.set("k", 2, -1)
    assert backend.add("k", 3, 0)
    assert backend.get_or_set("k", 4, 0) == 4
    assert "k" not in backend


def test_versions_counters_and_tags(backend):
    assert backend.set_many({"a": 1, 2: None}, version=2, tags=["t"]) == []
    assert backend.decr("a", 3, version=2) == -2
    assert backend.get_many(["a", 2, "b"], version=2) == {"a": -2, 2: None}
    assert backend.get_or_set(2, never, version=2) is None
    with pytest.raises(ValueError, match="not found"):
        backend.incr("a")
    assert backend.delete_tagged("t") == 2


def test_async(backend):
    async def main():
        assert await backend.aget_or_set("n", lambda: asyncio.sleep(0, 0), tags=["t"]) == 0
        await asyncio.gather(*(backend.aincr("n") for _ in range(20)))
        assert await backend.aget_many(["n"]) == {"n": 20}
        assert await backend.adelete_tagged("t") == 1

    asyncio.run(main())


def test_threads_share_one_near_cache(backend, pool):
    theirs = pool.submit(lambda: caches["default"]).result()
    assert theirs is not backend
    assert theirs.shoal is backend.shoal


def test_an_outage(shoal_server):
    shoal_server.close()
    with configured(shoal_server.url):
        assert caches["default"].get_or_set("k", lambda: 1) == 1
        assert caches["default"].get_or_set("k", never) == 1
        with pytest.raises(shoal_cache.Unavailable):
            page()
    with configured(shoal_server.url, fail_silently=True):
        assert page() != page()
        assert caches["default"].set_many({"k": 1}) == ["k"]
        with pytest.raises(shoal_cache.Unavailable):
            caches["default"].delete("k")


def test_a_server_that_takes_no_writes(shoal_server, tmp_path):
    with shoal_cache.start(dir=tmp_path, save="3600 1") as unsaved, redis.from_url(unsaved.url) as raw:
        (tmp_path / "dump.rdb").mkdir()
        raw.bgsave()
        eventually(lambda: raw.info()["rdb_last_bgsave_status"] == "err")
        with shoal_cache.start(requirepass="") as source, redis.from_url(shoal_server.url) as follower:
            follower.replicaof("127.0.0.1", urlsplit(source.url).port)
            eventually(lambda: follower.info()["master_link_status"] == "up")
            for url in (unsaved.url, shoal_server.url):
                with configured(url), pytest.raises(shoal_cache.ReadOnly):
                    page()
                with configured(url, fail_silently=True):
                    assert page() != page()
                    assert caches["default"].get_or_set("k", lambda: 1) == 1
        (tmp_path / "dump.rdb").rmdir()


def test_a_request_does_not_get_the_exception_of_another(backend, pool):
    with loading(backend.shoal, ":1:report", PermissionError()) as first:
        misses = backend.shoal.near_stats().misses
        others = [pool.submit(backend.get_or_set, "report", lambda: uuid.uuid4().hex) for _ in range(3)]
        others.append(pool.submit(asyncio.run, backend.aget_or_set("report", lambda: uuid.uuid4().hex)))
        eventually(lambda: backend.shoal.near_stats().misses >= misses + 4)
    assert isinstance(first.exception(), PermissionError)
    assert {other.result() for other in others} == {backend.get("report")}


def test_get_or_set_may_be_nested(backend):
    assert backend.get_or_set("a", lambda: backend.get_or_set("a", lambda: 1)) == backend.get("a") == 1
    nested = backend.aget_or_set("b", lambda: backend.aget_or_set("b", lambda: 2))
    assert asyncio.run(nested) == backend.get("b") == 2


def test_a_directory_has_a_limit_and_evicts(tmp_path):
    with configured(tmp_path / "default"):
        caches["default"].set("k", 1)
    with shoal_cache.shared(tmp_path / "default") as server, redis.from_url(server.url) as raw:
        assert raw.info()["maxmemory"] == 256 << 20
    with configured(tmp_path / "small", maxmemory="8mb"):
        for number in range(100):
            caches["default"].set(number, os.urandom(200_000), None)
        assert 0 < len(caches["default"].get_many(range(100))) < 40


def test_a_directory_gives_a_shared_server(tmp_path):
    with configured(tmp_path / "d", serializer="json", name="site", maxmemory="64mb"):
        caches["default"].set("k", [1])
    with shoal_cache.shared(tmp_path / "d", maxmemory="64mb") as server:
        assert server.cache("site").get(":1:k") == [1]


def test_bad_settings_are_named(shoal_url):
    with pytest.raises(ImproperlyConfigured, match="serializer"):
        ShoalCache(shoal_url, {})
    with configured(shoal_url, nearr="1mb"), pytest.raises(ImproperlyConfigured, match="nearr"):
        caches["default"].get("k")
    with configured("var/cache"), pytest.raises(ImproperlyConfigured, match="absolute path"):
        caches["default"].get("k")


def test_settings_as_for_djangos_own_backends(shoal_url):
    with configured(f"{shoal_url}/1,{shoal_url}/1", MAX_ENTRIES=5, CULL_FREQUENCY=2):
        assert caches["default"].add("k", 1)
