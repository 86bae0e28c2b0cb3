"""Users who keep visiting all sites while the node that the sites are connected to goes away."""

import threading
from contextlib import ExitStack

import stage
from stage import SITES
from visitors import AllSites, RequestFailed, Stopwatch, logged_in, pool


class NodeLoss(AllSites):
    GROUPS = 3
    USERS_IN_GROUP = 5

    def setUp(self):
        self.dying, self.dead = threading.Event(), threading.Event()
        self.stopwatch = Stopwatch()
        # However the test ends, the visits end.
        self.addCleanup(self.dead.set)

    def keep_visiting(self, site, group, has_begun):
        """Lets some users visit in turn, until each has been there twice since the node's death."""
        users = {f"user{group}.{n}": 1 for n in range(self.USERS_IN_GROUP)}
        try:
            browsers = {user: logged_in(site, user) for user in users}
        finally:
            has_begun.set()
        rounds_left = 2
        while rounds_left:
            rounds_left -= self.dead.is_set()
            for user, browser in browsers.items():
                began_before_death = not self.dead.is_set()
                try:
                    name, visits = self.stopwatch.get(browser, "/visit").split()
                except RequestFailed:
                    if site.repeats or not (began_before_death and self.dying.is_set()):
                        raise
                    continue
                self.assertEqual(name, user, "the user is still logged in")
                self.assertGreater(int(visits), users[user], "no visit that was answered is forgotten")
                users[user] = int(visits)

    def check_that_nobody_is_logged_out(self, cause, end_node):
        dawdlers = {site: logged_in(site, "dawdler") for site in SITES}
        has_begun = {(site, group): threading.Event() for site in SITES for group in range(self.GROUPS)}
        with ExitStack() as held:
            slow = {site: held.enter_context(dawdlers[site].slow_visit()) for site in SITES}
            visits = {key: pool.submit(self.keep_visiting, *key, event) for key, event in has_begun.items()}
            for event in has_begun.values():
                event.wait()
            node = stage.node_of_the_sites()
            self.dying.set()
            end_node(node)
            node.wait(stage.PATIENCE_S)
            self.dead.set()

        def check(site):
            for group in range(self.GROUPS):
                visits[site, group].result()
            if site.repeats:
                self.assertEqual(slow[site].result(), "dawdler 2")
                self.assertEqual(dawdlers[site].get("/visit"), "dawdler 3", "the slow visit was saved")
            else:
                self.assertIsInstance(slow[site].exception(), RequestFailed | None)
            self.assertEqual(self.stopwatch.get(dawdlers[site], "/user"), "dawdler")

        self.on_all(check)
        self.stopwatch.report(cause)
