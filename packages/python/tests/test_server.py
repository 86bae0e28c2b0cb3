"""The package, and the life of the servers that it starts."""

import importlib.metadata
import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import closing
from datetime import timedelta
from http.client import HTTPConnection
from pathlib import Path

import pytest
import redis
from support import PATIENCE_S, eventually, in_child, is_running, python, warm

import shoal_cache


def test_the_wheel_has_the_command_and_the_licence(shoal_server):
    package = importlib.metadata.distribution("shoal-cache")
    assert Path(shoal_cache.__file__).is_relative_to(sys.prefix)
    assert {"LICENSE", "LICENSE.dependencies", "NOTICE", "py.typed"} <= {file.name for file in package.files}
    assert package.version == shoal_server.version
    assert package.version in subprocess.check_output(["shoal", "--version"], text=True)


def test_a_lua_script(shoal_url):
    script = "redis.call('SET', KEYS[1], cjson.encode({n = bit.bor(1, 2)})) return redis.call('GET', KEYS[1])"
    assert redis.from_url(shoal_url).eval(script, 1, "k") == b'{"n":3}'


def test_advance(shoal_server):
    cache = shoal_server.cache("c", near="1mb")
    cache.set("k", 1, ttl=5400)
    shoal_server.advance(hours=1)
    warm(cache, "k", 1)
    shoal_server.advance(timedelta(minutes=15))
    shoal_server.advance(901)
    assert "k" not in cache
    with pytest.raises(ValueError, match="forward"):
        shoal_server.advance(hours=-1)


def test_directives(tmp_path):
    config = tmp_path / "my shoal.conf"
    config.write_text("maxclients 77\n")
    with shoal_cache.start(config=config, maxmemory="64mb", latency_tracking=False) as server:
        expected = {"maxclients": "77", "maxmemory": str(64 << 20), "latency-tracking": "no"}
        assert redis.from_url(server.url).config_get(*expected) == expected


def test_a_failed_start_says_why(monkeypatch, tmp_path):
    with pytest.raises(shoal_cache.ServerError, match="maxmemory"):
        shoal_cache.start(maxmemory="plenty")
    with pytest.raises(shoal_cache.ServerError, match="nodes"):
        shoal_cache.start(nodes=0)
    with pytest.raises(TypeError, match="maxmemory"):
        shoal_cache.start(maxmemory=None)
    program = tmp_path / "program"
    monkeypatch.setenv("SHOAL_BINARY", str(program))
    with pytest.raises(shoal_cache.ServerError, match="cannot run"):
        shoal_cache.start()
    program.write_text("#!/bin/sh\nexit 3\n")
    program.chmod(0o755)
    with pytest.raises(shoal_cache.ServerError, match="status 3"):
        shoal_cache.start()


def test_only_its_owner_ends_a_server(shoal_server):
    def child():
        with pytest.raises(shoal_cache.ServerError, match="only the process"):
            shoal_server.advance(hours=1)
        shoal_server.cache("c").set("k", 1)
        shoal_server.close()

    in_child(child)
    assert shoal_server.cache("c").get("k") == 1
    shoal_server.close()
    assert not is_running(shoal_server.pid)
    with pytest.raises(shoal_cache.ServerError, match="closed"):
        shoal_server.advance(hours=1)


TWENTY_SERVERS = """
import gc, redis
from concurrent.futures import ThreadPoolExecutor
with ThreadPoolExecutor(20) as pool:
    servers = list(pool.map(lambda nodes: shoal_cache.start(nodes=nodes), [1] * 19 + [3]))
pids = [node.pid for server in servers for node in server.nodes]
urls = [server.url for server in servers]
del servers
gc.collect()
assert all(redis.from_url(url).incr("n") == 1 for url in urls)
input(f"{pids}\\n")
"""


def test_twenty_servers_end_with_their_killed_parent(tmp_path):
    environment = {**os.environ, "TMPDIR": str(tmp_path), "HOME": str(tmp_path)}
    with python(TWENTY_SERVERS, cwd=tmp_path, env=environment) as parent:
        pids = set(json.loads(parent.stdout.readline()))
        assert sum(map(is_running, pids)) == 22
    eventually(lambda: not any(map(is_running, pids)))
    eventually(lambda: not list(tmp_path.iterdir()))


def test_a_shared_server_outlives_its_first_user_and_a_crash(tmp_path):
    with shoal_cache.shared(tmp_path / "d") as first, shoal_cache.shared(tmp_path / "d") as second:
        first.cache("c").set("k", 1)
        first.close()
        cache = second.cache("c", near="1mb")
        warm(cache, "k", 1)
        with pytest.raises(shoal_cache.ServerError):
            second.advance(hours=1)
        os.kill(second.pid, signal.SIGKILL)
        eventually(lambda: cache.add("k", 2))
        warm(cache, "k", 2)


APPLICATION = """
import json, os, shoal_cache
server = shoal_cache.shared(os.path.abspath("shared"))
cache = server.cache("site", near="1mb")
cache.add("visits", 0)
cache.get("page")

def application(environ, start_response):
    start_response("200 OK", [])
    page = cache.get_or_compute("page", lambda: os.urandom(8).hex(), tags=["pages"])
    return [json.dumps([os.getpid(), server.pid, page, cache.incr("visits")]).encode()]
"""


# Each worker uses the cache once when it is ready, as the kernel need not give each a request.
CONFIGURATION = """
import os, pathlib, shoal_cache
workers = 8
timeout = 120

def post_worker_init(worker):
    report = pathlib.Path(str(os.getpid()))
    report.write_bytes(*worker.wsgi({}, lambda *_: None))
    report.rename(report.with_suffix(".ready"))
"""


@pytest.mark.parametrize(
    ("in_master", "killed_at_once"),
    [("", 4), ("preload_app = True", 8), ("shoal_cache.shared(os.path.abspath('shared'))", 8)],
    ids=["held_by_workers", "preloaded", "held_by_master"],
)
def test_eight_gunicorn_workers_share_a_server_through_their_replacement(tmp_path, in_master, killed_at_once):
    (tmp_path / "shop.py").write_text(APPLICATION)
    (tmp_path / "gunicorn.conf.py").write_text(CONFIGURATION + in_master)

    def reports(count):
        eventually(lambda: len(list(tmp_path.glob("*.ready"))) == count)
        return [json.loads(report.read_text()) for report in tmp_path.glob("*.ready")]

    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = ["gunicorn", "--no-control-socket", f"--bind=fd://{listener.fileno()}", "shop"]
        with subprocess.Popen(command, cwd=tmp_path, pass_fds=[listener.fileno()]) as master:
            try:
                for killed, (worker, *_) in enumerate(reports(8), start=1):
                    os.kill(worker, signal.SIGKILL if killed % 2 else signal.SIGTERM)
                    if killed % killed_at_once == 0:
                        reports(8 + killed)
                with closing(HTTPConnection(*listener.getsockname(), timeout=PATIENCE_S)) as connection:
                    connection.request("GET", "/")
                    visits = [*reports(16), json.load(connection.getresponse())]
            finally:
                master.terminate()
    _, servers, pages, counts = zip(*visits, strict=True)
    assert len(set(servers)) == len(set(pages)) == 1
    assert sorted(counts) == list(range(1, 18))
    eventually(lambda: not is_running(servers[0]))
