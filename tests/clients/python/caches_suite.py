"""Caches of Python's frameworks, and clients that speak the protocols in ways of their own. Each side talks to another node."""

import asyncio
import os
import unittest
import uuid

import aiomcache
import emcache
from dogpile.cache import make_region
from taskiq.receiver import Receiver
from taskiq_redis import ListQueueBroker, RedisAsyncResultBackend, RedisStreamBroker

PORTS = [int(port) for port in os.environ["PORTS"].split()]
MEMCACHED_PORTS = [int(port) for port in os.environ["MEMCACHED_PORTS"].split()]


def url(at, db=0):
    return f"redis://127.0.0.1:{PORTS[at % len(PORTS)]}/{db}"


def name(what):
    return f"{what}-{uuid.uuid4().hex}"


def run(work):
    return asyncio.run(asyncio.wait_for(work, 60))


class Cacheops(unittest.TestCase):
    """Queries of Django's, found again by what they asked for: large scripts that name their keys as they go."""

    def test_queries_are_cached_until_their_rows_change(self):
        import django
        from django.conf import settings

        settings.configure(
            INSTALLED_APPS=["cacheops", "django.contrib.contenttypes", "django.contrib.auth"],
            DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
            CACHEOPS_REDIS=url(0, 1),
            CACHEOPS={"auth.*": {"ops": "all", "timeout": 60}},
            CACHEOPS_PREFIX=lambda _: PREFIX,
            USE_TZ=True,
        )
        django.setup()
        from cacheops import cached, invalidate_model
        from django.contrib.auth.models import User
        from django.core.management import call_command
        from django.db import connection
        from django.test.utils import CaptureQueriesContext

        call_command("migrate", verbosity=0)
        User.objects.create(username="ann")
        User.objects.create(username="bob")

        def active():
            return User.objects.filter(is_active=True).count()

        self.assertEqual(active(), 2)
        with CaptureQueriesContext(connection) as asked:
            self.assertEqual(active(), 2)
        self.assertEqual(len(asked), 0)
        bob = User.objects.get(username="bob")
        bob.is_active = False
        bob.save()
        self.assertEqual(active(), 1)
        User.objects.filter(username="ann").invalidated_update(is_active=False)
        self.assertEqual(active(), 0)
        calls = []

        @cached(timeout=60)
        def double(n):
            calls.append(n)
            return 2 * n

        self.assertEqual([double(1), double(1), double(2)], [2, 2, 4])
        double.invalidate(1)
        double(1)
        self.assertEqual(calls, [1, 2, 1])
        invalidate_model(User)


PREFIX = name("cacheops")


class Dogpile(unittest.TestCase):
    def test_one_makes_the_value_for_all(self):
        memcached = [f"127.0.0.1:{MEMCACHED_PORTS[0]}"]
        for backend, arguments in [
            ("dogpile.cache.redis", {"url": url(0), "distributed_lock": True}),
            ("dogpile.cache.pymemcache", {"url": memcached, "distributed_lock": True}),
            ("dogpile.cache.pylibmc", {"url": memcached, "distributed_lock": True}),
            ("dogpile.cache.bmemcached", {"url": memcached, "distributed_lock": True}),
        ]:
            with self.subTest(backend):
                region = make_region().configure(backend, expiration_time=60, arguments=arguments)
                made, key = [], name("dogpile")

                def make():
                    made.append(1)
                    return len(made)

                self.assertEqual([region.get_or_create(key, make) for _ in range(3)], [1, 1, 1])
                region.set_multi({key + "a": 1, key + "b": 2})
                self.assertEqual(region.get_multi([key + "a", key + "b"]), [1, 2])
                region.delete(key)
                self.assertEqual(region.get_or_create(key, make), 2)


class Taskiq(unittest.TestCase):
    def test_tasks_in_lists_and_streams(self):
        async def work(kind):
            broker = kind(url(0), queue_name=name("taskiq"))
            broker = broker.with_result_backend(RedisAsyncResultBackend(url(1)))

            @broker.task
            async def add(one, other):
                return one + other

            broker.is_worker_process = True
            await broker.startup()
            done = asyncio.Event()
            receiver = asyncio.create_task(Receiver(broker, run_startup=False, max_async_tasks=4).listen(done))
            sent = [await add.kiq(n, 1) for n in range(5)]
            results = [await task.wait_result(timeout=30) for task in sent]
            self.assertEqual([result.return_value for result in results], [1, 2, 3, 4, 5])
            done.set()
            receiver.cancel()
            await broker.shutdown()

        for kind in (ListQueueBroker, RedisStreamBroker):
            with self.subTest(kind.__name__):
                run(work(kind))


class Memcached(unittest.TestCase):
    """Clients for asyncio that read replies in their own ways."""

    def test_aiomcache(self):
        async def work():
            client = aiomcache.Client("127.0.0.1", MEMCACHED_PORTS[0])
            key = name("aiomcache").encode()
            await client.set(key, b"1")
            self.assertEqual(await client.incr(key, 2), 3)
            _, version = await client.gets(key)
            self.assertTrue(await client.cas(key, b"9", version))
            self.assertFalse(await client.cas(key, b"8", version))
            self.assertEqual(await client.multi_get(key, b"none"), (b"9", None))
            await client.delete(key)
            self.assertTrue(await client.stats())
            await client.close()

        run(work())

    def test_emcache(self):
        async def work():
            hosts = [emcache.MemcachedHostAddress("127.0.0.1", port) for port in MEMCACHED_PORTS]
            client = await emcache.create_client(hosts)
            keys = [name("emcache").encode() for _ in range(20)]
            for key in keys:
                await client.set(key, key)
            found = await client.get_many(keys)
            self.assertEqual({key: item.value for key, item in found.items()}, {key: key for key in keys})
            item = await client.gets(keys[0])
            await client.cas(keys[0], b"new", item.cas)
            self.assertEqual((await client.gat(60, keys[0])).value, b"new")
            await client.close()

        run(work())


if __name__ == "__main__":
    unittest.main(warnings="ignore")
