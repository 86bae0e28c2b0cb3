"""The frameworks of docs/sessions.md through a gateway, with their libraries' default settings: no request may fail.

Each node has a network namespace, as in haproxy.py, and is lost in turn. The gateway has conf/gateway.conf.
"""

import os
import sys
import unittest
from pathlib import Path

import haproxy
import java_stage
import redis
import stage
from haproxy import NODES
from java_sessions import VisitedSites, killed, silent, stopped
from stage import SITES

URL = "redis://:secret@127.0.0.1:6379/1"
RECIPES = {
    "Django": {
        "python": f"""
CACHES["sessions"] = {{"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": "{URL}"}}
SESSION_ENGINE = "django.contrib.sessions.backends.cache"
SESSION_CACHE_ALIAS = "sessions"
"""
    },
    "Flask": {
        "python": f"""
from flask_session import Session
from redis import Redis
app.config.update(SESSION_TYPE="redis", SESSION_REDIS=Redis.from_url("{URL}"))
Session(app)
"""
    },
    "Express": {
        "js": f"""
import {{ RedisStore }} from "connect-redis";
import session from "express-session";
import {{ createClient }} from "redis";
const store = new RedisStore({{ client: await createClient({{ url: "{URL}" }}).connect() }});
app.use(session({{ store, secret: process.env.COOKIE_SECRET, resave: false, saveUninitialized: false }}));
"""
    },
    "PHP with phpredis": {
        "ini": 'session.save_handler = redis\nsession.save_path = "tcp://127.0.0.1:6380?auth=secret"\n'
    },
    "PHP with memcached": {
        "ini": """
session.save_handler = memcached
session.save_path = "127.0.0.1:11212"
memcached.sess_sasl_username = default
memcached.sess_sasl_password = secret
"""
    },
    "Laravel": {
        "php": "'sessions' => ['host' => '127.0.0.1', 'port' => 6379, 'database' => 1, 'password' => 'secret'],",
        "dotenv": "SESSION_DRIVER=redis\nSESSION_CONNECTION=sessions\n",
    },
    "Rails": {
        "ruby": f"""
sessions = ActiveSupport::Cache::RedisCacheStore.new(url: "{URL}")
config.session_store :cache_store, cache: sessions, key: "_session", expire_after: 2.weeks
"""
    },
}


class Faults(VisitedSites):
    def check_that_no_request_fails(self, cause, lost):
        with self.crowds_at(SITES) as stopwatch:
            for number in NODES:
                with lost(number):
                    self.await_all_users()
                java_stage.await_nodes()
                self.await_all_users()
        stopwatch.report(f"gateway, {cause}")
        self.assertEqual(stopwatch.failures, [])

    def test_killed_nodes(self):
        self.check_that_no_request_fails("kill", killed)

    def test_stopped_nodes(self):
        self.check_that_no_request_fails("stop", stopped)

    def test_silent_machines(self):
        self.check_that_no_request_fails("silent machine", silent)


def start_gateway():
    directory = Path("gateway")
    directory.mkdir()
    process = stage.start([os.environ["SHOAL"], stage.ROOT / "conf/gateway.conf"], directory)
    for port in stage.CLIENT_PORTS:
        stage.await_port(process, ("127.0.0.1", port))
    redis.Redis.from_url(URL).dbsize()


if __name__ == "__main__":
    # Rails gives up on a reply after a second, so a longer lease than the default would fail its requests.
    stage.LEASE_MS = "500"
    with stage.own_network() as work:
        Path("hosts").write_text("127.0.0.1 localhost\n" + dict(stage.printed("The nodes"))["hosts"])
        haproxy.start_network()
        for number in NODES:
            java_stage.start_node(number)
        java_stage.await_nodes()
        start_gateway()
        stage.start_sites(work, recipes=RECIPES.get)
        if not unittest.main(defaultTest=["Faults"], exit=False, warnings="ignore").result.wasSuccessful():
            sys.exit(1)
