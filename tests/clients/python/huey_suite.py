"""huey, which chooses its commands by the server's version."""

import unittest

from queues_suite import name, url


class Huey(unittest.TestCase):
    def test_queues_by_list_and_by_priority(self):
        from huey import PriorityRedisHuey, RedisHuey

        for kind in (RedisHuey, PriorityRedisHuey):
            queue = kind(name("huey"), url=url(0))

            @queue.task(name=name("task"))
            def add(one, other):
                return one + other

            @queue.task(name=name("locked"))
            @queue.lock_task("lock")
            def locked():
                return "done"

            consumer = queue.create_consumer(workers=2, periodic=False, initial_delay=0.01, max_delay=0.1)
            consumer.start()
            try:
                results = [add(n, 1) for n in range(10)]
                self.assertEqual([result.get(blocking=True, timeout=60) for result in results], list(range(1, 11)))
                self.assertEqual(locked().get(blocking=True, timeout=60), "done")
            finally:
                consumer.stop(graceful=True)

    def test_a_lock_has_a_ttl_if_the_version_promises_that(self):
        from huey import RedisHuey

        storage = RedisHuey(name("huey"), url=url(0)).storage
        if storage.supports_hash_ttl:
            self.assertEqual([storage.put_if_empty("lock", "1", ttl=60) for _ in range(2)], [True, False])
        else:
            # Huey says what is wrong, instead of leaving a lock that never ends.
            self.assertRaises(NotImplementedError, storage.put_if_empty, "lock", "1", ttl=60)
            self.assertFalse(storage.has_data_for_key("lock"))


if __name__ == "__main__":
    unittest.main()
