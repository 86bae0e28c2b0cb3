"""The recipes of docs/sessions.md for Spring and Tomcat: logins, logouts, events and caches, and the loss of each node in turn."""

import threading
import unittest
import uuid
from contextlib import contextmanager, suppress

import java_stage
import stage
from haproxy import NODES, ip
from java_stage import INDEXED, IS_REDIS, PLAIN, SITES, SPRING, TOMCAT, WAYS, nodes
from visitors import AllSites, Browser, RequestFailed, Stopwatch, logged_in, pool


def new_name():
    return uuid.uuid4().hex


def events(site, user):
    return Browser(site).get(f"/events?user={user}").split()


def cached_answers(site):
    def answers():
        return {Browser(site).get(f"/cached?key={key}") for key in range(6)}

    # Spring does not wait until an answer is stored.
    stage.eventually(lambda: answers() == answers(), f"{site.heading} has cached its answers")
    return answers()


class Behaviour(AllSites):
    """Redis passes these tests too."""

    def test_a_login_renews_the_session_and_a_logout_ends_it(self):
        def check(site):
            browser = Browser(site)
            self.assertEqual(browser.get("/visit"), "nobody 1")
            anonymous = browser.copy()
            browser.get("/login?user=ann")
            self.assertEqual([browser.get("/visit"), anonymous.get("/visit")], ["ann 2", "nobody 1"])
            stolen = browser.copy()
            browser.get("/logout")
            browser.get("/login?user=bob")
            self.assertEqual([browser.get("/visit"), browser.get("/visit")], ["bob 1", "bob 2"])
            self.assertEqual(stolen.get("/visit"), "nobody 1")

        self.on_all(check, SITES)

    def test_web_servers_share_a_session_also_after_a_logout(self):
        # The second Tomcat goes on with the old identifier, so a tombstone would drop its writes.
        for first, second, _ in (PLAIN, INDEXED, TOMCAT):
            with self.subTest(first.heading):
                browser = logged_in(first, "ann")
                elsewhere = Browser(second, browser.cookies)
                with elsewhere.slow_visit() as slow:
                    self.assertEqual(elsewhere.get("/user"), "ann")
                    browser.get("/logout")
                self.assertIsInstance(slow.exception(), RequestFailed | None)
                name, visits = elsewhere.get("/visit").split()
                self.assertEqual([name, elsewhere.get("/visit")], ["nobody", f"nobody {int(visits) + 1}"])

    def test_a_slow_request_does_not_bring_a_session_back(self):
        def check(site):
            browser = logged_in(site, "ann")
            stolen = browser.copy()
            with browser.copy().slow_visit() as slow:
                browser.get("/logout")
            self.assertIsInstance(slow.exception(), RequestFailed | None)
            self.assertEqual(stolen.get("/visit"), "nobody 1")

        self.on_all(check, SITES)

    def test_a_slow_request_leaves_nothing_under_the_identifier_from_before_a_login(self):
        def check(site):
            browser = logged_in(site, "ann")
            old = browser.copy()
            with browser.copy().slow_visit() as slow:
                browser.get("/login?user=bob")
            self.assertIsInstance(slow.exception(), RequestFailed | None)
            self.assertEqual(browser.get("/visit"), "bob 2")
            if IS_REDIS and site in INDEXED:
                # Without a tombstone, a part of a session is stored, which Spring cannot read.
                self.assertRaises(RequestFailed, old.get, "/visit")
            else:
                self.assertEqual(old.get("/visit"), "nobody 1")

        self.on_all(check, SPRING)

    def test_sessions_are_found_by_their_user_and_each_change_is_one_event(self):
        def check(site):
            user = new_name()
            browsers = [Browser(site) for _ in range(6)]
            expected = []
            for path, group, event, left in [
                (f"/login?user={user}", browsers, "SessionCreatedEvent", 6),
                ("/logout", browsers[:3], "SessionDeletedEvent", 3),
                ("/shorten", browsers[3:], "SessionExpiredEvent", 0),
            ]:
                for browser in group:
                    browser.get(path)
                    expected.append(event)
                stage.eventually(lambda: len(events(site, user)) >= len(expected), event)
                self.assertEqual(events(site, user), expected)
                self.assertEqual(Browser(site).get(f"/count-sessions?user={user}"), str(left))

        self.on_all(check, INDEXED)

    def test_a_cache_keeps_answers_until_they_are_evicted_or_cleared(self):
        # One site after another, as they share the cache.
        for site in PLAIN:
            with self.subTest(site.heading):
                browser = logged_in(site, "ann")
                cached = cached_answers(site)
                browser.get("/evict?key=3")
                self.assertEqual(len(cached - cached_answers(site)), 1)
                browser.get("/clear")
                self.assertEqual(cached & cached_answers(site), set())
                self.assertEqual(browser.get("/user"), "ann")


@contextmanager
def killed(number):
    nodes[number].kill()
    nodes[number].wait()
    try:
        yield
    finally:
        java_stage.start_node(number)


@contextmanager
def stopped(number):
    nodes[number].terminate()
    nodes[number].wait(stage.PATIENCE_S)
    try:
        yield
    finally:
        java_stage.start_node(number)


@contextmanager
def silent(number):
    ip(f"link set port{number} nomaster")
    try:
        yield
    finally:
        ip(f"link set port{number} master switch")


class Crowd:
    """Users of one site who visit it in turn. They are so many that each node is likely to have some of their sessions."""

    SIZE = 10
    PAUSE_S = 0.05

    def __init__(self, site):
        self.browsers = {f"user{n}": logged_in(site, f"user{n}") for n in range(self.SIZE)}
        self.visits = dict.fromkeys(self.browsers, 1)
        # The users who have had an answer since this set was last replaced.
        self.served = set()

    def keep_visiting(self, stopwatch, is_over):
        while not is_over.is_set():
            for user, browser in self.browsers.items():
                served = self.served
                with suppress(RequestFailed):
                    name, visits = stopwatch.get(browser, "/visit").split()
                    assert name == user, f"{browser.site.heading} has logged out {user}"
                    assert int(visits) > self.visits[user], f"{browser.site.heading} has forgotten a visit"
                    self.visits[user] = int(visits)
                    served.add(user)
                is_over.wait(self.PAUSE_S)


class VisitedSites(AllSites):
    """A test case with a crowd at each site."""

    @contextmanager
    def crowds_at(self, sites):
        """Has the crowds visit until the block ends. Yields the stopwatch of their requests."""
        stopwatch, is_over = Stopwatch(sites), threading.Event()
        self.addCleanup(is_over.set)
        self.crowds = {site: Crowd(site) for site in sites}
        self.visits = {
            site: pool.submit(crowd.keep_visiting, stopwatch, is_over) for site, crowd in self.crowds.items()
        }
        yield stopwatch
        is_over.set()
        self.on_all(lambda site: self.visits[site].result(), sites)

    def await_all_users(self):
        def are_served(site):
            if self.visits[site].done():
                raise self.visits[site].exception()
            return len(self.crowds[site].served) == Crowd.SIZE

        for crowd in self.crowds.values():
            crowd.served = set()
        for site in self.crowds:
            stage.eventually(lambda site=site: are_served(site), f"{site.heading} serves all users")


@unittest.skipIf(IS_REDIS, "Redis is started without replicas")
class Faults(VisitedSites):
    def await_events(self, site):
        user = new_name()

        # An event is lost if it comes before the site has subscribed again.
        def hears_of_a_logout():
            with suppress(RequestFailed):
                logged_in(site, user).get("/logout")
            return "SessionDeletedEvent" in events(site, user)

        stage.eventually(hears_of_a_logout, f"{site.heading} gets events again")

    def check_cache(self, cached):
        for site in PLAIN:
            self.assertEqual(cached_answers(site), cached)
        # A cluster client asks every master for its keys, so it must know that one is gone.
        cluster = PLAIN[WAYS.index("cluster")]
        Browser(cluster).get("/clear")
        self.assertEqual(cached & cached_answers(cluster), set())

    def check_that_nobody_is_logged_out(self, cause, lost):
        java_stage.await_nodes()
        with self.crowds_at(SITES) as stopwatch:
            # So each connection loses its node, whichever that is.
            for number in NODES:
                cached = cached_answers(PLAIN[0])
                with lost(number):
                    self.await_all_users()
                    self.on_all(self.await_events, INDEXED)
                    self.check_cache(cached)
                java_stage.await_nodes()
                self.await_all_users()
        stopwatch.report(cause)
        self.assertEqual(set(stopwatch.failures) & set(TOMCAT), set(), "Redisson repeats its commands")

    def test_killed_nodes(self):
        self.check_that_nobody_is_logged_out("kill", killed)

    def test_stopped_nodes(self):
        self.check_that_nobody_is_logged_out("stop", stopped)

    def test_silent_machines(self):
        self.check_that_nobody_is_logged_out("silent machine", silent)


if __name__ == "__main__":
    java_stage.run_tests(["Behaviour", "Faults"])
