"""conf/sessions.conf and the README's caches do no harm: frameworks see the same as with Redis and memcached.

This program runs itself once for each template and once for the reference servers, each time on a network of its own, and
compares what the runs have seen. A run visits the recipes' sites, and has the programs in libraries/ use their locks, rate
limiters and caches, both among the pages and among the sessions.

Those programs read the URL of a store from a line of their input, and print lines of JSON:

    [NAME, RESULT]   something to compare
    "expire"         asks that all keys with a lifetime expire now, and waits for a line of input
    "done"           asks for the next URL

Their lifetimes are whole hours, so no result depends on the speed of the machine.
"""

import json
import os
import re
import subprocess
import sys
import unittest
from urllib.parse import urlsplit

import pymemcache
import redis
import stage
from stage import HERE, PATIENCE_S, ROOT, SITES
from visitors import Browser, logged_in, pool

PROGRAMS = {
    "python.py": ([sys.executable], {"redis"}),
    "node.mjs": (["node"], {"redis"}),
    "php.php": (["php", "-d", "display_errors=stderr"], {"redis", "memcached"}),
    "ruby.rb": (["ruby", "-W0"], {"redis", "memcached"}),
}
PAGES = ["redis://:secret@cache:6379/2", "memcached://default:secret@cache:11213"]
SESSIONS = [
    "redis://:secret@cache:6379/1",
    "redis://:secret@cache:6380/0",
    "memcached://default:secret@cache:11212",
]
DATABASE_OF_MEMCACHED_PORT = {11212: 1, 11213: 2}
# Symfony's locks set this key for one millisecond, so only a fast run would see it.
FLEETING_KEY = b"symfony_check_support_time"


def template(file):
    if file != "README.md":
        return stage.sessions_conf()
    text = (ROOT / file).read_text()
    example = text.split("## Keep sessions, pages and queues together")[1].split("```")[1]
    # The example opens no ports, which PHP's recipes and memcached's clients need.
    return f"{example}cache sessions port=6380 memcached-port=11212\ncache pages memcached-port=11213\n"


def start_node(work, text):
    """Starts one node for all three hosts, as two clusters of a debug build would take too long."""
    directory = work / "cache"
    directory.mkdir()
    (directory / "sessions.conf").write_text(text)
    options = "--bind 127.0.0.1 127.0.0.2 127.0.0.3 --requirepass secret --sentinel-port 26379 --workers 1"
    process = stage.start([os.environ["SHOAL"], "sessions.conf", *options.split()], directory)
    for port in (*stage.CLIENT_PORTS, 26379):
        stage.await_port(process, ("cache", port))


def start_reference(work):
    """Starts Redis, its Sentinel and memcached on the ports that the nodes would have."""
    commands = {
        6379: "redis-server --requirepass secret --port 6379",
        6380: "redis-server --requirepass secret --port 6380",
        26379: "redis-server ../sentinel.conf --sentinel",
        11212: "memcached --user root --port 11212",
        11213: "memcached --user root --port 11213",
    }
    (work / "sentinel.conf").write_text(
        "requirepass secret\nsentinel monitor mymaster 127.0.0.1 6379 1\nsentinel auth-pass mymaster secret\n"
    )
    for port, command in commands.items():
        directory = work / str(port)
        directory.mkdir()
        stage.await_port(stage.start(command.split(), directory), ("cache", port))


def without_sasl(text):
    """Takes the password out of a recipe or URL for memcached, which would need a database of users."""
    return re.sub(r"memcached\.sess_sasl_.*\n|default:secret@", "", text)


def use_sessions(site):
    seen = {}
    browser = Browser(site)

    def log_in(user):
        # The first two visits stand for a login form, whose token has to be saved.
        return [browser.get(path) for path in ("/visit", "/visit", f"/login?user={user}", "/visit", "/user")]

    seen["login"] = log_in("ann")
    old = browser.copy()
    seen["renewal"] = log_in("admin")
    seen["the cookie from before a renewal"] = [old.get("/visit"), old.get("/visit")]
    old = browser.copy()
    browser.get("/logout")
    seen["login after a logout"] = log_in("bob")
    seen["the cookie from before a logout"] = [old.get("/visit"), old.get("/visit")]

    old = browser.copy()
    with browser.slow_visit() as slow:
        browser.get("/logout")
    seen["a slow request fails"] = slow.exception() is not None
    seen["late write"] = old.get("/user")
    # The slow answer may have set the old cookie again. Either way, the next visits have to be saved.
    first, second = (int(browser.get("/visit").split()[1]) for _ in range(2))
    seen["login after a late write"] = [second - first, log_in("eve")[-1]]
    return {f"{site.heading}: {name}": result for name, result in seen.items()}


def expire_keys(client):
    """Lets the keys that have a lifetime expire. Returns the lifetimes of all keys in hours, with -1 for none."""
    lifetimes = {key: client.ttl(key) for key in client.scan_iter(count=1000) if key != FLEETING_KEY}
    mortal = [key for key, seconds in lifetimes.items() if seconds >= 0]
    for key in mortal:
        client.pexpire(key, 5)
    stage.eventually(lambda: not any(map(client.exists, mortal)), "the keys expire")
    return sorted(round(seconds / 3600) if seconds >= 0 else -1 for seconds in lifetimes.values())


class Store:
    def __init__(self, url, is_reference):
        parts = urlsplit(url)
        self.url = without_sasl(url) if is_reference else url
        self.protocol = parts.scheme
        self.name = f"{parts.port}{parts.path}"
        if self.protocol == "redis":
            self.client = redis.Redis.from_url(url, socket_timeout=PATIENCE_S)
        elif is_reference:
            self.client = pymemcache.Client(("cache", parts.port), default_noreply=False)
        else:
            self.client = stage.node(1, db=DATABASE_OF_MEMCACHED_PORT[parts.port])

    def empty(self):
        if isinstance(self.client, redis.Redis):
            self.client.flushdb()
        else:
            self.client.flush_all()

    def expire(self):
        """Lets the keys expire, and returns their lifetimes if the protocol can list them."""
        if not isinstance(self.client, redis.Redis):
            # The programs keep only keys with a lifetime in memcached.
            self.empty()
            return None
        lifetimes = expire_keys(self.client)
        return lifetimes if self.protocol == "redis" else None


class Program:
    def __init__(self, source):
        self.source = source
        interpreter, self.protocols = PROGRAMS[source]
        self.process = subprocess.Popen(
            [*interpreter, HERE / "libraries" / source],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def use(self, store):
        """Yields the names and results that the program reports for this store."""
        store.empty()
        print(store.url, file=self.process.stdin, flush=True)
        for number, line in enumerate(self.process.stdout):
            match json.loads(line):
                case "done":
                    return
                case "expire":
                    yield f"{self.source}: lifetimes at step {number}", store.expire()
                    print(file=self.process.stdin, flush=True)
                case name, result:
                    yield name, result
        raise AssertionError(f"{self.source} has failed in {store.name}")


def use_libraries(programs, stores):
    return {
        f"{name}, in {store.name}": result
        for store in stores
        for program in programs
        if store.protocol in program.protocols
        for name, result in program.use(store)
    }


def observe(work, servers):
    is_reference = servers == "reference"
    if is_reference:
        start_reference(work)
        stage.start_sites(work, without_sasl)
    else:
        start_node(work, template(servers))
        stage.start_sites(work)
    programs = [Program(source) for source in PROGRAMS]

    seen = {}
    for results in pool.map(use_sessions, SITES):
        seen |= results
    browsers = [logged_in(site, "ann") for site in SITES]
    seen |= use_libraries(programs, [Store(url, is_reference) for url in PAGES])
    seen["users after the pages were cleared"] = [browser.get("/user") for browser in browsers]
    return seen | use_libraries(programs, [Store(url, is_reference) for url in SESSIONS])


class Templates(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.runs = {
            servers: pool.submit(subprocess.check_output, [sys.executable, __file__, servers])
            for servers in ("reference", "conf/sessions.conf", "README.md")
        }

    def compare(self, file, intended):
        """Requires that a template differs from the reference in exactly the intended results."""
        reference, seen = (json.loads(self.runs[servers].result()) for servers in ("reference", file))
        self.assertEqual(list(seen), list(reference))
        for name, result in intended.items():
            self.assertNotEqual(reference[name], result, f"{name}: the rule is not put to the test")
        wrong = [
            f"{name}: {seen[name]} instead of {result}"
            for name, result in (reference | intended).items()
            if seen[name] != result
        ]
        if wrong:
            self.fail("\n".join([f"{len(wrong)} of {len(seen)} results differ", *wrong]))

    def test_sessions_conf(self):
        intended = {
            "Flask: late write": "nobody",
            "Express: late write": "nobody",
            "Django: some reader gets an expired page, in 6379/2": True,
            "Django: some reader gets an expired fragment, in 6379/2": True,
            "Flask-Caching: some reader gets an expired view, in 6379/2": True,
        }
        self.compare("conf/sessions.conf", intended)

    def test_readme(self):
        self.compare("README.md", {})


if __name__ == "__main__":
    if len(sys.argv) == 1:
        unittest.main()
    else:
        with stage.own_network() as directory:
            print(json.dumps(observe(directory, sys.argv[1]), indent=1))
