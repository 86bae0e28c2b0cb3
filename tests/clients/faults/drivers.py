"""Talks to the drivers: one program for each language, which calls its libraries on request and checks little itself.

A driver serves each connection with a thread or task of its own. Requests and replies are lines:

    LIBRARY MODE INSTANCE ADDRESS...   comes first, and is answered with the names of the client's operations.
                                       Connections that begin with the same line share one client
    OPERATION KEY VALUE                calls the library. Both arguments may be empty
    +RESULT or -ERROR                  a reply. No result is empty, and the items of a list have spaces between them

An operation is named FEATURE.VERB, and the verbs of a feature choose its workload in workloads.py. Four operations have no
feature: `scan`, `keys` and `size` list and count keys, and `check` tries further commands on a healthy cluster.
"""

import socket
import sys
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import stage

CLIENTS = stage.HERE.parent
JAVA, GO, PYTHON = 9001, 9002, 9003
RESP_MODES = ["balanced", "sentinel", "cluster"]
# The port of each library's driver, and its modes.
LIBRARIES = {
    "lettuce": (JAVA, RESP_MODES),
    "jedis": (JAVA, RESP_MODES),
    "redisson": (JAVA, RESP_MODES),
    "xmemcached": (JAVA, ["text", "binary"]),
    "go-redis": (GO, RESP_MODES),
    "rueidis": (GO, RESP_MODES),
    "asynq": (GO, RESP_MODES),
    "glide": (PYTHON, ["balanced", "cluster"]),
}
CLASS_PATH = f"{CLIENTS}/java/target/classes:{CLIENTS}/java/target/lib/*"
COMMANDS = {
    JAVA: ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", CLASS_PATH, "Driver"],
    GO: [CLIENTS / "go/driver/target/driver"],
    PYTHON: [sys.executable, CLIENTS / "faults/glide_driver.py"],
}


class LibraryError(Exception):
    pass


@dataclass(frozen=True)
class Client:
    library: str
    mode: str
    addresses: tuple[str, ...]

    def __str__(self):
        return f"{self.library}/{self.mode}"


class Connection:
    def __init__(self, client, instance=0):
        port, _ = LIBRARIES[client.library]
        with socket.create_connection(("127.0.0.1", port), 2 * stage.PATIENCE_S) as link:
            self.lines = link.makefile("rw")
        self.operations = self.ask(client.library, client.mode, instance, *client.addresses).split()

    def ask(self, *words):
        print(*words, file=self.lines, flush=True)
        reply = self.lines.readline().rstrip("\n")
        if not reply.startswith("+"):
            raise LibraryError(reply[1:] or "the driver has ended")
        return reply[1:]

    def call(self, operation, key="", value=""):
        return self.ask(operation, key, value)


def log_of(port):
    return Path(f"driver{port}/log").read_text(errors="replace")


@contextmanager
def running(clients):
    """Runs the drivers of these clients."""
    with ExitStack() as stack:
        for port in {LIBRARIES[client.library][0] for client in clients}:
            directory = Path(f"driver{port}")
            directory.mkdir(exist_ok=True)
            process = stack.enter_context(stage.start([*COMMANDS[port], str(port)], directory))
            stack.callback(process.kill)
            stage.await_port(process, ("127.0.0.1", port))
        yield
