"""The recipes of docs/sessions.md, all on one cluster of three nodes: logins, logouts, locks, and the death of a node."""

import signal
import subprocess

import stage
from node_loss import NodeLoss
from stage import SITES
from visitors import AllSites, Browser, RequestFailed, logged_in, pool

REUSE_IDENTIFIERS = {"PHP with phpredis", "PHP with memcached", "Laravel"}
# Those get no tombstone, but phpredis does not save a session whose lock has expired.
UNPROTECTED = REUSE_IDENTIFIERS - {"PHP with phpredis"}


class ThreeNodes(AllSites):
    def test_a_login_renews_the_session_also_right_after_a_logout(self):
        def check(site):
            browser = Browser(site)
            self.assertEqual(browser.get("/visit"), "nobody 1")
            anonymous = browser.copy()
            browser.get("/login?user=ann")
            self.assertNotEqual(browser.cookies, anonymous.cookies)
            self.assertEqual(
                [browser.get(path) for path in ("/visit", "/user", "/visit")], ["ann 2", "ann", "ann 3"]
            )
            self.assertEqual(anonymous.get("/visit"), "nobody 1")

            stolen = browser.copy()
            browser.get("/logout")
            browser.get("/login?user=bob")
            self.assertEqual([browser.get("/visit"), browser.get("/visit")], ["bob 1", "bob 2"])
            self.assertEqual(stolen.get("/visit"), "nobody 1")

        self.on_all(check)

    def test_a_slow_request_does_not_bring_a_session_back(self):
        def check(site):
            browser = logged_in(site, "ann")
            stolen = browser.copy()
            # With PHP's locks, the logout waits until the lock of the slow request expires.
            with browser.copy().slow_visit() as slow:
                browser.get("/logout")
            # Some frameworks notice the logout and fail the request.
            self.assertIsInstance(slow.exception(), RequestFailed | None)
            self.assertEqual(stolen.get("/visit"), "nobody 1")

        self.on_all(check, [site for site in SITES if site.heading not in UNPROTECTED])

    def test_a_visitor_has_a_working_session_right_after_a_logout(self):
        def check(site):
            browser = logged_in(site, "ann")
            browser.get("/logout")
            self.assertEqual([browser.get("/visit"), browser.get("/visit")], ["nobody 1", "nobody 2"])

        self.on_all(check)

    def test_every_site_keeps_its_sessions_in_the_cache_for_them(self):
        sessions = stage.node(1, db=1)
        for site in SITES:
            with self.subTest(site.heading):
                before = set(sessions.keys())
                logged_in(site, "ann")
                new = set(sessions.keys()) - before
                # The session's first identifier is gone, and so are its locks.
                self.assertEqual(len(new), 1, new)
                self.assertGreater(sessions.ttl(new.pop()), 0)

    def test_only_frameworks_that_never_reuse_an_identifier_get_tombstones(self):
        sessions = stage.node(1, db=1)
        for site in SITES:
            with self.subTest(site.heading):
                before = set(sessions.keys())
                browser = logged_in(site, "ann")
                (key,) = set(sessions.keys()) - before
                browser.get("/logout")
                sessions.set(key, "written back")
                self.assertEqual(sessions.delete(key) == 1, site.heading in REUSE_IDENTIFIERS)

    def test_requests_take_turns_by_a_lock_that_is_deleted_and_written_again(self):
        paths = {"PHP with phpredis": "/visit", "PHP with memcached": "/visit", "Laravel": "/locked-visit"}

        def check(site):
            browser = logged_in(site, "ann")
            answers = pool.map(lambda _: browser.copy().get(paths[site.heading]), range(6))
            self.assertEqual(sorted(answers), [f"ann {visits}" for visits in range(2, 8)])

        self.on_all(check, [site for site in SITES if site.heading in paths])


def connections_with_unread_requests(address):
    ports = " or ".join(f"sport = :{port}" for port in stage.CLIENT_PORTS)
    command = f"ss --tcp --numeric --no-header state established src {address} and ( {ports} )"
    lines = subprocess.check_output(command.split(), text=True).splitlines()
    return sum(line.split()[0] != "0" for line in lines)


def kill(node):
    address = stage.address_of_master()
    # Stopped for a moment, it dies with requests that it has not answered.
    node.send_signal(signal.SIGSTOP)
    stage.eventually(
        lambda: connections_with_unread_requests(address) >= len(SITES), "requests wait at the node"
    )
    node.kill()


class NodeDies(NodeLoss):
    def test_nobody_is_logged_out(self):
        self.check_that_nobody_is_logged_out("kill", kill)


if __name__ == "__main__":
    stage.run_tests(["ThreeNodes", "NodeDies"])
