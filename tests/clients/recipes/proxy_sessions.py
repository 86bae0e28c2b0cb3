"""Spring's indexed sessions through a proxy before a Redis. Spring switches on the events of expiry by itself."""

import os
import sys
import unittest
from pathlib import Path

import java_stage
import redis
import stage
from visitors import Browser

SITE = java_stage.Site("Spring, HAProxy, indexed", 8020)
REDIS_PORT = 7000


class Events(unittest.TestCase):
    def test_the_end_of_a_session_is_heard(self):
        def events():
            return Browser(SITE).get("/events?user=ann").split()

        server = redis.Redis(port=REDIS_PORT, db=1)
        # The site opens its port before it subscribes.
        stage.eventually(lambda: len(server.pubsub_channels()) == 2, "Spring listens")
        expected = []
        for path, event in [("/logout", "SessionDeletedEvent"), ("/shorten", "SessionExpiredEvent")]:
            browser = Browser(SITE)
            browser.get("/login?user=ann")
            self.assertTrue(server.keys("spring:session:sessions:*"))
            browser.get(path)
            expected.extend(["SessionCreatedEvent", event])
            stage.eventually(lambda: len(events()) >= len(expected), event)
            self.assertEqual(events(), expected)
        self.assertEqual(Browser(SITE).get("/count-sessions?user=ann"), "0")


def start(name: str, port: int, *command: str) -> None:
    Path(name).mkdir()
    stage.await_port(stage.start([*command, "--port", str(port)], Path(name)), ("127.0.0.1", port))


if __name__ == "__main__":
    with stage.own_network():
        Path("hosts").write_text("127.0.0.1 localhost balancer\n")
        start("redis", REDIS_PORT, "redis-server")
        upstream = ["--upstream-mode", "proxy", "--upstream", f"redis 127.0.0.1:{REDIS_PORT}"]
        start(
            "proxy",
            6379,
            os.environ["SHOAL"],
            "--requirepass",
            "secret",
            "--upstream-timeout",
            "60000",
            *upstream,
        )
        java_stage.start_sites("Spring", [SITE])
        if not unittest.main(exit=False, warnings="ignore").result.wasSuccessful():
            sys.exit(1)
