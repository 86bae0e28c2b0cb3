"""Sets up what docs/sessions.md describes: its hosts, its three nodes, and a small site for each recipe.

Everything is taken from the page's code blocks as printed, except that 10.0.0.N becomes 127.0.0.N. That needs the page's ports and
its own /etc/hosts, so the process moves into new namespaces first. All that it starts there ends with it.

Every site answers these requests:

    /visit              counts a visit in the session, and answers with the user (or `nobody`) and the count
    /visit?gate=PORT    the same, but between reading and writing the session it connects to PORT and waits to be disconnected
    /user               answers with the user, and changes nothing
    /login?user=NAME    gives the session a new identifier and a user
    /logout             destroys the session
"""

import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import unittest
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import redis

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
PATIENCE_S = 60
# A lease that outlasts the pauses of a busy machine, and still ends within the recipes' timeouts.
LEASE_MS = os.environ.get("LEASE_MS", "1000")
CLIENT_PORTS = [6379, 6380, 11212]
# What web servers log of requests that went well.
ROUTINE = re.compile(r" 200 |(Accepted|Closing|started)$|^\S+ \([\d.]+\) lib/")


@dataclass(frozen=True)
class Site:
    heading: str
    port: int
    source: str
    command: str
    # Whether its client library sends a command again after it has lost the connection.
    repeats: bool


PHP = "php -d opcache.enable_cli=1 -d display_errors=0 -d log_errors=1 -S 127.0.0.1:{port}"
SITES = [
    Site("Django", 8001, "django_app.py", "{python} {source} {port}", repeats=True),
    Site("Flask", 8002, "flask_app.py", "{python} {source} {port}", repeats=True),
    Site("Express", 8003, "express_app.mjs", "node {source} {port}", repeats=True),
    Site("PHP with phpredis", 8004, "php_app.php", PHP + " -c recipe.ini {source}", repeats=False),
    Site("PHP with memcached", 8005, "php_app.php", PHP + " -c recipe.ini {source}", repeats=False),
    Site("Laravel", 8006, "laravel_app.php", PHP + " {source}", repeats=False),
    Site("Rails", 8007, "rails_app.rb", "ruby -W0 {source} {port}", repeats=True),
]
nodes = []


def enter_namespaces():
    """Runs this program again as the first process of new namespaces, unless it is that already."""
    if os.getpid() != 1 or "SHOAL_OWN_NAMESPACES" not in os.environ:
        unshare = ["unshare", "--map-root-user", "--net", "--mount", "--pid", "--kill-child"]
        os.execvpe(
            "unshare", [*unshare, sys.executable, *sys.argv], os.environ | {"SHOAL_OWN_NAMESPACES": "yes"}
        )


def printed(heading):
    """The language and the code of each block under a heading of the page."""
    section = (ROOT / "docs/sessions.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    section = section.replace("change-me", "secret")
    return re.findall(r"^```(\w+)\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)


def blocks(heading):
    """The code blocks under a heading of the page, by their language, with addresses on loopback."""
    return {language: code.replace("10.0.0.", "127.0.0.") for language, code in printed(heading)}


def eventually(holds, what):
    until = time.monotonic() + PATIENCE_S
    while not holds():
        if time.monotonic() > until:
            raise AssertionError(f"never: {what}")
        time.sleep(0.02)


def start(command, directory, **environment):
    # This replaces the placeholder in the examples of conf/.
    environment = {"SHOAL_CLUSTER_SECRET": "secret"} | environment
    with open(directory / "log", "w") as log:
        return subprocess.Popen(command, cwd=directory, env=os.environ | environment, stdout=log, stderr=log)


def await_port(process, address):
    def listens():
        assert process.poll() is None, f"{process.args} has ended"
        with socket.socket() as probe:
            return probe.connect_ex(address) == 0

    eventually(listens, f"{process.args} listens")


def node(number, db=0):
    return redis.Redis(
        f"cache{number}", db=db, password="secret", socket_timeout=PATIENCE_S, decode_responses=True
    )


def write_hosts(without=None):
    """Writes the file that is mounted on /etc/hosts. One address may be taken out of the name for all nodes."""
    lines = [
        line.removesuffix(" cache") if line.split()[0] == without else line
        for line in blocks("The nodes")["hosts"].splitlines()
    ]
    Path("hosts").write_text("\n".join(["127.0.0.1 localhost", *lines, ""]))


def start_network(work):
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    write_hosts()
    subprocess.run(["mount", "--bind", work / "hosts", "/etc/hosts"], check=True)
    # Without this, the C library may take only the first address of a name from that file.
    os.environ["RESOLV_MULTI"] = "on"


def sessions_conf():
    """conf/sessions.conf with its rule for tombstones turned on."""
    text = (ROOT / "conf/sessions.conf").read_text()
    return text.replace("# cache sessions tombstone", "cache sessions tombstone")


def start_nodes(work, template):
    for number in (1, 2, 3):
        directory = work / f"cache{number}"
        directory.mkdir()
        (directory / "sessions.conf").write_text(template)
        (directory / "shoal.conf").write_text(
            blocks("The nodes")["conf"].replace("127.0.0.1", f"127.0.0.{number}")
        )
        command = [os.environ["SHOAL"], "shoal.conf", "--workers", "1", "--cluster-lease-time", LEASE_MS]
        nodes.append(start(command, directory))
    await_nodes()


def await_nodes():
    for number, process in enumerate(nodes, 1):
        await_port(process, (f"cache{number}", 6379))

    def has_settled(number):
        ask = node(number).execute_command
        try:
            status = ask("CLUSTER", "STATUS")
        except redis.ResponseError:
            return False
        return (
            "(2 possible now); 0 with fewer, 0 moving" in status
            and len(re.findall(r" up +[1-9]", status)) == 3
        )

    eventually(
        lambda: all(has_settled(number) for number in (1, 2, 3)),
        "the three nodes have shared out the partitions",
    )


def address_of_master():
    """The address of the node that Sentinel names to the sites."""
    with redis.Redis("cache1", 26379, password="secret", decode_responses=True) as sentinel:
        return sentinel.execute_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster")[0]


def node_of_the_sites():
    """The process of that master, once it is certain that all sites have read their sessions there.

    The sites without Sentinel use it too: both the sentinels and the resolver prefer the node that has the client's address.
    """
    master = int(address_of_master().split(".")[-1])
    with_hits = [number for number in (1, 2, 3) if node(number).info("stats")["keyspace_hits"] > 0]
    assert with_hits == [master], (with_hits, master)
    return nodes[master - 1]


def start_sites(work, adapt=lambda recipe: recipe, recipes=blocks):
    (work / "node_modules").symlink_to(HERE.parent / "node/node_modules")
    (work / "package.json").write_text('{"type": "module"}')
    processes = []
    for site in SITES:
        directory = work / site.heading
        directory.mkdir()
        shutil.copy(HERE / site.source, directory)
        for language, code in recipes(site.heading).items():
            (directory / f"recipe.{language}").write_text(adapt(code))
        command = [
            word.format(python=sys.executable, source=site.source, port=site.port)
            for word in site.command.split()
        ]
        processes.append(start(command, directory, PHP_CLI_SERVER_WORKERS="8"))
    for site, process in zip(SITES, processes, strict=True):
        await_port(process, ("127.0.0.1", site.port))


def show_logs(work):
    for log in sorted(work.glob("*/log")):
        lines = [line for line in log.read_text(errors="replace").splitlines() if not ROUTINE.search(line)]
        print(f"== {log.parent.name}", *lines[-20:], sep="\n", file=sys.stderr)


@contextmanager
def own_network():
    """Yields an empty directory on a network with the page's hosts. Shows the logs in it if the block fails."""
    enter_namespaces()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        work = Path(directory)
        os.chdir(work)
        start_network(work)
        try:
            yield work
        except BaseException:
            show_logs(work)
            raise


def run_tests(classes):
    """Sets the stage and runs these test cases of the main module in their order."""
    with own_network() as work:
        start_nodes(work, sessions_conf())
        start_sites(work)
        if not unittest.main(defaultTest=classes, exit=False).result.wasSuccessful():
            sys.exit(1)
