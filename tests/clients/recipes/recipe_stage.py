"""Sets the stage for docs/recipes.md, whose code runs as printed on the nodes of docs/sessions.md."""

import re
import sys
import unittest
from contextlib import contextmanager
from pathlib import Path

import redis
import stage

NODES = (1, 2, 3)


def code(heading, language):
    """The one block in that language under a heading of the page."""
    section = (stage.ROOT / "docs/recipes.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    [block] = re.findall(rf"^```{language}\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)
    return block


def directory(name):
    """A directory on the stage, whose log is shown after a failure."""
    path = Path(name).resolve()
    path.mkdir(exist_ok=True)
    return path


def kill(process):
    process.kill()
    process.wait(stage.PATIENCE_S)


@contextmanager
def dead_node(number):
    """Kills a node. After the block, it starts the node again and waits until the next may be killed."""

    def serves():
        try:
            stage.node(number).dbsize()
        except redis.RedisError:
            return False
        return True

    process = stage.nodes[number - 1]
    kill(process)
    try:
        yield
    finally:
        stage.nodes[number - 1] = stage.start(process.args, directory(f"cache{number}"))
        stage.eventually(serves, "the node serves again")
        stage.await_nodes()


def run_tests(prepare):
    """Runs the tests of the main module. `prepare` comes before the nodes, whose leases its load could end."""
    with stage.own_network() as work:
        prepare()
        stage.start_nodes(work, stage.sessions_conf())
        if not unittest.main(exit=False).result.wasSuccessful():
            sys.exit(1)
