"""Runs `shoal local` as a child, which answers each line on its stdin with one line of JSON.

The child ends when its stdin closes. So it needs no exit hook, and forked workers keep it alive.
"""

import json
import os
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

from ._arguments import Duration
from ._cache import Cache
from ._client import connect
from ._codec import Serializer
from ._errors import ServerError
from ._fallback import OUTAGE_TTL_S

type StrPath = str | os.PathLike[str]
type Directive = StrPath | int | Sequence[StrPath | int]

_EXIT_TIMEOUT_S = 60
# Above twice the lease of a local cluster, so that a request outlasts a failover.
_CLUSTER_TIMEOUT_S = 5

# Keeps the pipes open for a program that holds on to nothing but a URL or a cache.
_running: set[Server] = set()


def binary() -> str:
    name = "shoal.exe" if sys.platform == "win32" else "shoal"
    return os.environ.get("SHOAL_BINARY") or str(Path(__file__).parent / "bin" / name)


def start(*, nodes: int = 1, config: StrPath | None = None, **directives: Directive) -> Server:
    """Starts a private server or cluster, which ends with this process and its forked children.

    `config` is a configuration file. In a directive's name, `_` stands for `-`, and several arguments are
    a list: `start(maxmemory_policy="noeviction", user=["app", "on", ">secret", "~*", "+@all"])`.
    """
    mode = [] if nodes == 1 else ["--nodes", str(nodes)]
    return Server([*mode, *_arguments(config, directives)])


def shared(directory: StrPath, *, config: StrPath | None = None, **directives: Directive) -> Server:
    """Joins the one server of `directory`, and starts it if need be, with arguments as for `start`.

    The server ends ten seconds after the last process has left it.
    """
    return Server(["--shared", os.fspath(directory), *_arguments(config, directives)])


class Server:
    """What `start` and `shared` return."""

    def __init__(self, arguments: Sequence[str]) -> None:
        command = [binary(), "local", *arguments]
        try:
            # Unbuffered pipes have no locks or pending bytes for a fork to inherit.
            self._child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        except OSError as error:
            raise ServerError(f"cannot run {command[0]}: {error.strerror}") from error
        assert self._child.stdin and self._child.stdout
        self._stdin = self._child.stdin
        self._stdout = self._child.stdout
        self._owner_pid = os.getpid()
        self._lock = threading.Lock()
        self._answers_due = 1
        try:
            self._status = self._read_answer()
            urls = [node["url"] for node in self._status["nodes"]]
            self._client = connect(urls, timeout=_CLUSTER_TIMEOUT_S) if len(urls) > 1 else connect(urls)
        except BaseException:
            self._end_child()
            raise
        self.url: str = self._status["url"]
        """The URL for any Redis client, with the password."""
        self.version: str = self._status["version"]
        self.nodes = [Node(self, index) for index in range(len(self._status["nodes"]))]
        _running.add(self)

    @property
    def pid(self) -> int | None:
        """The process id of the first node."""
        return self.nodes[0].pid

    def cache(
        self,
        name: str,
        *,
        near: int | str = 0,
        serializer: Serializer = json,
        outage_ttl: Duration = OUTAGE_TTL_S,
    ) -> Cache:
        """As `Client.cache`. For TLS options or another user, pass `url` to `connect`."""
        return self._client.cache(name, near=near, serializer=serializer, outage_ttl=outage_ttl)

    def advance(self, duration: Duration = 0, /, **units: float) -> None:
        """Moves the clock of a lone, private server by seconds, a timedelta, or its keywords: `hours=1`."""
        if not isinstance(duration, timedelta):
            duration = timedelta(seconds=duration)
        ms = round((duration + timedelta(**units)) / timedelta(milliseconds=1))
        if ms < 0:
            raise ValueError("time can only move forward")
        self._ask(f"advance {ms}")
        # Near caches measure lifetimes by this process's clock, which has not moved.
        for reader in self._client._readers():
            reader.near.invalidate(None)

    def close(self) -> None:
        """Ends a private server, or leaves a shared one. In a forked child, it only lets go of the server."""
        self._client.close()
        self._end_child()
        _running.discard(self)

    def __enter__(self) -> Server:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _ask(self, line: str) -> None:
        if os.getpid() != self._owner_pid:
            raise ServerError("only the process that started a server can control it")
        with self._lock:
            if self._stdin.closed:
                raise ServerError("the server is closed")
            self._send(line)
            self._answers_due += 1
            self._status = self._read_answer()

    def _send(self, line: str) -> None:
        # If the child has ended, the read that follows reports it.
        with suppress(OSError):
            self._stdin.write(f"{line}\n".encode())

    def _read_answer(self) -> Any:
        line = b""
        # An interrupted call may have left its answer unread.
        while self._answers_due:
            line = self._stdout.readline()
            self._answers_due -= 1
        if not line:
            raise ServerError(f"shoal local has ended with status {self._child.wait()}")
        if not line.startswith(b"{"):
            raise ServerError(f"shoal local answered {line!r} instead of JSON")
        answer = json.loads(line)
        if "error" in answer:
            raise ServerError(answer["error"])
        return answer

    def _end_child(self) -> None:
        is_owner = os.getpid() == self._owner_pid
        if is_owner and not self._stdin.closed:
            # Closing the pipe is not enough while forked children have it too.
            self._send("quit")
        self._stdin.close()
        self._stdout.close()
        if is_owner:
            try:
                self._child.wait(_EXIT_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                self._child.kill()
                self._child.wait()
                raise ServerError(f"shoal local did not end in {_EXIT_TIMEOUT_S} s, and was killed") from None


class Node:
    """A member of a local cluster."""

    def __init__(self, server: Server, index: int) -> None:
        self.url: str = server._status["nodes"][index]["url"]
        self._server = server
        self._index = index

    @property
    def pid(self) -> int | None:
        """Its process id, or None after `kill` or `stop`."""
        pid: int | None = self._server._status["nodes"][self._index]["pid"]
        return pid

    def kill(self) -> None:
        """Ends it at once, as a crash would."""
        self._server._ask(f"kill {self._index}")

    def stop(self) -> None:
        """Ends it after it has handed over its keys."""
        self._server._ask(f"stop {self._index}")

    def start(self) -> None:
        """Starts it again at the same URL, and returns when the cluster is whole."""
        self._server._ask(f"start {self._index}")


def _arguments(config: StrPath | None, directives: Mapping[str, Directive]) -> list[str]:
    arguments = [] if config is None else [os.path.abspath(config)]
    for name, value in directives.items():
        arguments.append("--" + name.replace("_", "-"))
        for word in value if isinstance(value, list | tuple) else [value]:
            if isinstance(word, bool):
                arguments.append("yes" if word else "no")
            elif isinstance(word, int):
                arguments.append(str(word))
            elif isinstance(word, str | os.PathLike):
                arguments.append(os.fspath(word))
            else:
                raise TypeError(f"the directive {name} takes strings, integers, bools or paths, not {word!r}")
    return arguments
