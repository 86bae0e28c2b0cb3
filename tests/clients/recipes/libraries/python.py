"""Locks, rate limiters and caches of Django, Flask and redis-py. ../templates.py describes the input and output."""

import json
import sys

import limits
import redis
from django.conf import settings
from django.core.cache.backends.redis import RedisCache
from django.core.cache.utils import make_template_fragment_key
from django.http import HttpResponse
from django.test import RequestFactory
from django.utils.cache import get_cache_key, learn_cache_key
from django_redis.cache import RedisCache as DjangoRedisCache
from flask import Flask
from flask_caching import Cache

HOUR = 3600


def send(message):
    print(json.dumps(message), flush=True)


def expire():
    send("expire")
    sys.stdin.readline()


def readers(read):
    """Several, as the first reader of a stale value gets a miss."""
    return [read() for _ in range(5)]


def use_lock(name, new_lock):
    first = new_lock()
    send(
        [
            f"{name}: lock",
            [first.acquire(blocking=False), first.extend(HOUR), new_lock().acquire(blocking=False)],
        ]
    )
    first.release()
    send([f"{name}: released lock", readers(lambda: new_lock().acquire(blocking=False))])
    expire()
    send([f"{name}: expired lock", readers(first.locked)])


def use_limits(url):
    storage, limit = limits.storage.storage_from_string(url), limits.parse("2/hour")
    for strategy in ("fixed-window", "moving-window"):
        use_limiter(f"limits, {strategy}", limits.strategies.STRATEGIES[strategy](storage), limit)
        storage.reset()


def use_limiter(name, limiter, limit):
    send([f"{name}: hits", readers(lambda: limiter.hit(limit, "ann"))])
    limiter.clear(limit, "ann")
    send([f"{name}: hits after a reset", readers(lambda: limiter.hit(limit, "ann"))])
    expire()
    send([f"{name}: the next window", readers(lambda: limiter.test(limit, "ann"))])


def use_entries(name, cache, increment):
    cache.set("price", "old", HOUR)
    cache.delete("price")
    cache.set("price", "new", HOUR)
    send([f"{name}: refreshed entry", cache.get("price")])
    send([f"{name}: counter", [cache.add("hits", 0, HOUR), increment("hits"), cache.add("hits", 0, HOUR)]])
    expire()
    send([f"{name}: expired counter", readers(lambda: cache.get("hits"))])


def use_clear(name, write, read, clear):
    write()
    clear()
    send([f"{name} of a live page", readers(read)])
    write()
    send([f"{name}, and a new page", read()])
    expire()
    clear()
    send([f"{name} of an expired page", readers(read)])


def use_django(url):
    cache = RedisCache(url, {})
    cache.set("forever", 1, None)
    use_entries("Django", cache, cache.incr)

    request, fragment = RequestFactory().get("/shop"), make_template_fragment_key("menu")

    def write():
        cache.set(learn_cache_key(request, HttpResponse(), HOUR, cache=cache), "old", HOUR)
        cache.set(fragment, "old", HOUR)

    def read():
        key = get_cache_key(request, cache=cache)
        return key and cache.get(key)

    write()
    expire()
    send(["Django: some reader gets an expired page", any(readers(read))])
    send(["Django: some reader gets an expired fragment", any(readers(lambda: cache.get(fragment)))])
    use_clear("Django: clear", write, read, cache.clear)

    other = DjangoRedisCache(url, {})
    use_entries("django-redis", other, other.incr)
    use_lock("django-redis", lambda: other.lock("report", timeout=HOUR))
    use_clear("django-redis: delete_pattern", write, read, lambda: other.delete_pattern("views.*"))


def use_flask(url):
    app = Flask(__name__)
    cache = Cache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": url})
    view = cache.cached(HOUR)(lambda: "old")

    def read():
        return cache.get("view//shop")

    with app.test_request_context("/shop"):
        use_entries("Flask-Caching", cache, cache.cache.inc)
        view()
        expire()
        send(["Flask-Caching: some reader gets an expired view", any(readers(read))])
        use_clear("Flask-Caching: clear", view, read, cache.clear)


def use_redis_py(url):
    client = redis.Redis.from_url(url, decode_responses=True)
    use_lock("redis-py", lambda: client.lock("report", timeout=HOUR))
    # An application's own keys may look much like a framework's sessions.
    for key in ("session:42", f"session:{'a' * 38}:cart", "sess:42:cart", "user_session_id:42"):
        client.set(key, "old")
        client.delete(key)
        client.set(key, "new")
        send([f"redis-py: {key} written again", [client.get(key), client.ttl(key)]])


settings.configure(ALLOWED_HOSTS=["*"], USE_I18N=False)
for line in sys.stdin:
    for use in (use_limits, use_django, use_flask, use_redis_py):
        use(line.strip())
    send("done")
