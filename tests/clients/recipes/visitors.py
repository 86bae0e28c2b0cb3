"""Browsers that visit the sites, and a test case that checks all sites at the same time."""

import socket
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPConnection
from http.cookies import SimpleCookie

from stage import PATIENCE_S, SITES

pool = ThreadPoolExecutor(100)


class RequestFailed(Exception):
    """A site has answered with an error."""


class Browser:
    def __init__(self, site, cookies=()):
        self.site = site
        self.cookies = dict(cookies)

    def copy(self):
        return Browser(self.site, self.cookies)

    def get(self, path):
        connection = HTTPConnection("127.0.0.1", self.site.port, timeout=PATIENCE_S)
        try:
            connection.request(
                "GET", path, headers={"Cookie": "; ".join(map("=".join, self.cookies.items()))}
            )
            response = connection.getresponse()
            body = response.read().decode()
        finally:
            connection.close()
        # A browser also takes the cookies of an error page.
        for header in response.headers.get_all("Set-Cookie", []):
            for name, cookie in SimpleCookie(header).items():
                self.cookies[name] = cookie.coded_value
                if cookie["max-age"] == "0":
                    del self.cookies[name]
        if response.status != 200:
            raise RequestFailed(f"{self.site.heading} answered {path} with {response.status}")
        return body

    @contextmanager
    def slow_visit(self):
        """Holds a visit, which has read the session and not yet written it, until the block ends. Yields its future."""
        with socket.create_server(("127.0.0.1", 0)) as gate:
            gate.settimeout(PATIENCE_S)
            answer = pool.submit(self.get, f"/visit?gate={gate.getsockname()[1]}")
            with gate.accept()[0]:
                yield answer


def logged_in(site, user):
    browser = Browser(site)
    browser.get("/visit")
    browser.get(f"/login?user={user}")
    return browser


class Stopwatch:
    """Times requests for the table in docs/performance.md. No test depends on these times."""

    def __init__(self, sites=SITES):
        self.waits_s = {site: [] for site in sites}
        self.failures = []

    def get(self, browser, path):
        began = time.monotonic()
        try:
            return browser.get(path)
        except RequestFailed:
            self.failures.append(browser.site)
            raise
        finally:
            self.waits_s[browser.site].append(time.monotonic() - began)

    def report(self, cause):
        # tests/clients/run looks for these lines, so none may begin with unittest's dots.
        print()
        for site, waits_s in self.waits_s.items():
            failed = f"{self.failures.count(site)} of {len(waits_s)} requests failed"
            print(
                f"measured: {cause}, {site.heading}: longest wait {max(waits_s, default=0):.1f} s, {failed}"
            )


class AllSites(unittest.TestCase):
    def on_all(self, check, sites=SITES):
        for site, outcome in [(site, pool.submit(check, site)) for site in sites]:
            with self.subTest(site.heading):
                outcome.result()
