"""Sets up the recipes of docs/sessions.md for Spring and Tomcat: through Sentinel, through HAProxy and as a cluster.

The page's code blocks are used as printed. One that begins with a comment is only for the sites that have that word in their name.
Each node has a network namespace, as in haproxy.py, and one JVM serves all sites of a framework.

With AGAINST=reference, redis-server-8 takes the place of the nodes.
"""

import os
import subprocess
import sys
import unittest
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

import haproxy
import redis
import stage
from haproxy import NODES

IS_REDIS = os.environ.get("AGAINST") == "reference"
# The first two save processor time. The third avoids a file named after the process id, which other namespaces may have too.
JVM_OPTIONS = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData"]
WAYS = ["Sentinel", "HAProxy", "cluster"]


@dataclass(frozen=True)
class Site:
    heading: str
    port: int


PLAIN = [Site(f"Spring, {way}", port) for port, way in enumerate(WAYS, 8010)]
INDEXED = [Site(f"Spring, {way}, indexed", port) for port, way in enumerate(WAYS, 8020)]
TOMCAT = [Site(f"Tomcat, {way}", port) for port, way in enumerate(WAYS, 8030)]
SPRING = PLAIN + INDEXED
SITES = SPRING + TOMCAT
nodes = {}


def on_machine(number):
    return ["ip", "netns", "exec", f"cache{number}"]


def start_node(number):
    directory = Path(f"cache{number}")
    directory.mkdir(exist_ok=True)
    (directory / "sessions.conf").write_text(stage.sessions_conf())
    settings = dict(stage.printed("The nodes"))["conf"]
    (directory / "node.conf").write_text(settings.replace("10.0.0.1", f"10.0.0.{number}"))
    command = [os.environ["SHOAL"], "node.conf", "--workers", "1", "--cluster-lease-time", stage.LEASE_MS]
    nodes[number] = stage.start(on_machine(number) + command, directory)


def await_nodes():
    stage.eventually(lambda: haproxy.is_whole(password="secret"), "the cluster is whole")


def start_redis(number, port, settings="", *options):
    directory = Path(f"redis{number}-{port}")
    directory.mkdir()
    (directory / "redis.conf").write_text(f"port {port}\nrequirepass secret\n{settings}\n")
    command = ["redis-server-8", "redis.conf", *options]
    stage.await_port(stage.start(on_machine(number) + command, directory), (f"cache{number}", port))
    return redis.Redis(f"cache{number}", port, password="secret")


def start_reference():
    """Starts a Redis with three sentinels, and a Redis Cluster of one master: of several, Spring would hear only one's events."""
    start_redis(1, 6379)
    watch = "sentinel monitor mymaster 10.0.0.1 6379 2\nsentinel auth-pass mymaster secret"
    sentinels = [start_redis(number, 26379, watch, "--sentinel") for number in NODES]
    master = start_redis(1, 6380, "cluster-enabled yes\ncluster-announce-ip 10.0.0.1")
    master.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
    stage.eventually(lambda: len(sentinels[0].sentinel_sentinels("mymaster")) == 2, "the sentinels have met")
    stage.eventually(lambda: master.cluster("INFO")["cluster_state"] == "ok", "Redis Cluster serves")


def write_recipe(site, directory):
    framework, *choices = site.heading.split(", ")
    files = defaultdict(str)
    for language, code in stage.printed(framework):
        if not code.startswith("# ") or code.split()[1] in choices:
            files[f"recipe.{language}"] += code
    directory.mkdir(parents=True)
    for name, code in files.items():
        (directory / name).write_text(code)


def start_sites(framework, sites):
    directory = Path(framework)
    for site in sites:
        write_recipe(site, directory / str(site.port))
    project = stage.HERE / framework.lower()
    libraries = project / "target/dependency/*"
    # Maven cannot compile the sites, as a part of their code is on the page.
    sources = [stage.HERE / "Pages.java", *project.glob("*.java"), *directory.glob(f"{sites[0].port}/*.java")]
    compiler = ["javac", *(f"-J{option}" for option in JVM_OPTIONS), "-parameters", "-proc:none"]
    subprocess.run([*compiler, "-cp", libraries, "-d", directory, *sources], check=True)
    command = ["java", *JVM_OPTIONS, f"-Djava.io.tmpdir={directory.resolve()}", "-cp", f".:{libraries}"]
    process = stage.start([*command, f"{framework}Sites", *(str(site.port) for site in sites)], directory)
    for site in sites:
        stage.await_port(process, ("127.0.0.1", site.port))


def run_tests(classes):
    """Sets the stage and runs these test cases of the main module in their order."""
    with stage.own_network():
        hosts = dict(stage.printed("The nodes"))["hosts"]
        Path("hosts").write_text(f"127.0.0.1 localhost\n{haproxy.BALANCER} balancer\n{hosts}")
        haproxy.start_network()
        if IS_REDIS:
            start_reference()
        else:
            for number in NODES:
                start_node(number)
            await_nodes()
        haproxy.start_haproxy()
        start_sites("Spring", SPRING)
        start_sites("Tomcat", TOMCAT)
        if not unittest.main(defaultTest=classes, exit=False, warnings="ignore").result.wasSuccessful():
            sys.exit(1)
