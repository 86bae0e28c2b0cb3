"""The recipes of docs/recipes.md for PostgreSQL, through the death of each node and of their own services."""

import importlib
import itertools
import os
import subprocess
import sys
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import psycopg
import stage
from recipe_stage import NODES, code, dead_node, directory, kill, run_tests
from stage import PATIENCE_S, eventually

PACKAGE = str(stage.ROOT / "packages/python/src")


def start_postgres():
    programs = max(Path("/usr/lib/postgresql").glob("*/bin/initdb")).parent
    home = directory("postgres")
    os.environ.update(PGHOST=str(home), PGPORT="5432", PGUSER="shop")
    # PostgreSQL does not run as root, which this process is in its namespace.
    as_user = ["unshare", "--map-user=65534", "--map-group=65534"]
    initdb = [programs / "initdb", "--no-sync", "--no-locale", "-E", "UTF8", "-U", "shop", "data"]
    assert stage.start([*as_user, *initdb], home).wait(PATIENCE_S) == 0
    # It is killed in the end, so its shared memory must go with its namespace and its directory.
    postgres = [programs / "postgres", "-D", "data", "-F", "-k", home, "--dynamic-shared-memory-type=mmap"]
    stage.start([*as_user, "--ipc", *postgres], home)
    eventually(lambda: subprocess.call([programs / "pg_isready", "-q"]) == 0, "PostgreSQL is ready")
    subprocess.run([programs / "createdb", "shop"], check=True)


class Recipe(unittest.TestCase):
    heading: str
    # The function that runs as a service. The recipe's module is named after it.
    service: str

    @classmethod
    def setUpClass(cls):
        cls.db = cls.enterClassContext(psycopg.connect("dbname=shop", autocommit=True))
        cls.db.execute(code(cls.heading, "sql"))
        cls.home = directory(cls.service)
        (cls.home / f"{cls.service}.py").write_text(code(cls.heading, "python"))
        sys.path += [PACKAGE, str(cls.home)]
        cls.recipe = importlib.import_module(cls.service)

    def start_service(self):
        program = f"from {self.service} import *; {self.service}()"
        process = stage.start([sys.executable, "-c", program], self.home, PYTHONPATH=PACKAGE)
        self.addCleanup(kill, process)
        return process

    def count(self, rows):
        return self.db.execute(f"SELECT count(*) FROM {rows}").fetchone()[0]

    def kill_each_node(self, step, check):
        """Repeats `step` with a rising number before, during and after each death, and then calls `check`."""
        numbers = itertools.count(1000)

        def work(has_begun, is_dead):
            steps_left = 30
            while steps_left:
                step(next(numbers))
                has_begun.set()
                steps_left -= is_dead.is_set()

        with ThreadPoolExecutor() as pool:
            for node in NODES:
                has_begun, is_dead = threading.Event(), threading.Event()
                working = pool.submit(work, has_begun, is_dead)
                try:
                    if not has_begun.wait(PATIENCE_S):
                        working.result(0)
                    with dead_node(node):
                        is_dead.set()
                        working.result(PATIENCE_S)
                        check()
                finally:
                    is_dead.set()


class Invalidation(Recipe):
    heading = "Invalidation from a database"
    service = "relay"

    def set_price(self, product, price):
        upsert = "INSERT INTO products VALUES (%s, %s) ON CONFLICT (id) DO UPDATE SET price = excluded.price"
        self.db.execute(upsert, [product, price])

    def price(self, product):
        return self.recipe.product(product)["price"]

    def await_relay(self):
        eventually(lambda: self.count("outbox") == 0, "the outbox is empty")

    def test_insert_update_and_delete(self):
        self.start_service()
        self.assertIsNone(self.recipe.product(1))
        for price in (10, 20):
            self.set_price(1, price)
            self.await_relay()
            self.assertEqual(self.price(1), price)
        self.db.execute("DELETE FROM products WHERE id = 1")
        self.await_relay()
        self.assertIsNone(self.recipe.product(1))

    def test_a_relay_that_fails_loses_nothing(self):
        self.db.execute("INSERT INTO products SELECT generate_series(100, 349), 10")
        self.assertEqual(self.price(349), 10)
        self.set_price(349, 20)
        failure = mock.patch.object(type(self.recipe.cache), "delete_tagged", side_effect=ConnectionError)
        with failure, self.assertRaises(ConnectionError):
            self.recipe.relay()
        self.assertEqual(self.count("outbox"), 251)
        self.assertEqual(self.price(349), 10, "the old price is cached")
        self.start_service()
        self.await_relay()
        self.assertEqual(self.price(349), 20)

    def test_a_value_that_is_invalidated_while_it_loads_is_not_stored(self):
        def overtaken_query(*query):
            result = execute(*query)
            self.set_price(2, 20)
            self.await_relay()
            return result

        execute = self.recipe.db.execute
        self.start_service()
        self.set_price(2, 10)
        self.await_relay()
        with mock.patch.object(self.recipe.db, "execute", overtaken_query):
            self.assertEqual(self.price(2), 10)
        self.assertEqual(self.price(2), 20)

    def test_no_old_price_outlasts_the_death_of_a_node(self):
        changed = []

        # Each product changes once, so that no later invalidation makes up for a lost one.
        def step(product):
            self.assertIsNone(self.recipe.product(product))
            self.set_price(product, 10)
            changed.append(product)

        def check():
            self.await_relay()
            for product in changed:
                self.assertEqual(self.recipe.product(product), {"id": product, "price": 10})

        self.start_service()
        self.set_price(3, 10)
        self.await_relay()
        self.kill_each_node(step, check)


class WriteBehind(Recipe):
    heading = "Write-behind"
    service = "write_behind"

    def setUp(self):
        self.db.execute("DELETE FROM carts")
        self.saved = {}

    def save(self, number):
        """Saves a new cart, which would show a lost change, and a shared one, which would show a wrong order."""
        for cart in (str(number), "shared"):
            self.saved[cart] = f"{number} apples"
            self.recipe.save(cart, self.saved[cart])

    def check(self):
        cache = self.recipe.cache
        eventually(lambda: cache.xlen("changes") == 0, "the queue is empty")
        self.assertEqual(dict(self.db.execute("SELECT * FROM carts").fetchall()), self.saved)
        self.assertEqual({cart: cache.get(f"cart:{cart}") for cart in self.saved}, self.saved)

    def test_a_second_writer_takes_over_from_one_that_dies_within_a_batch(self):
        for number in range(120):
            self.save(number)
        waiting = "pg_locks WHERE NOT granted AND locktype = "
        with self.db.transaction():
            self.db.execute("LOCK carts")
            first = self.start_service()
            eventually(lambda: self.count(waiting + "'relation'"), "the first writer has read a batch")
            self.start_service()
            eventually(lambda: self.count(waiting + "'advisory'"), "the second waits for the first")
            kill(first)
        self.check()

    def test_no_change_is_lost_with_a_node(self):
        self.start_service()
        self.save(0)
        self.check()
        self.kill_each_node(self.save, self.check)


if __name__ == "__main__":
    run_tests(start_postgres)
