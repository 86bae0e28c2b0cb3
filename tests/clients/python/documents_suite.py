"""LangGraph, redisvl and redis-om on three nodes, one of which is killed while they work.

Each application makes its indexes and first documents through the node that will die. It then connects to another, as after a
restart, and goes on. No request may fail, and each step checks what the earlier ones have written.

Without VICTIM_PID nothing is killed. `PORTS=6379 documents_suite.py` thus tests the suite itself on an empty Redis 8.
"""

import asyncio
import itertools
import operator
import os
import random
import signal
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated, TypedDict

import redis
from langgraph.checkpoint.redis import AsyncRedisSaver, RedisSaver
from langgraph.graph import START, StateGraph
from langgraph.store.redis import RedisStore
from langgraph.types import Command, interrupt
from redis_om import Field, HashModel, JsonModel, SchemaDetector
from redisvl.extensions.cache.llm import SemanticCache
from redisvl.query.filter import Num
from redisvl.utils.vectorize import CustomVectorizer

PORTS = os.environ["PORTS"].split()
DIMENSIONS = 64
check = unittest.TestCase()


def url(port, protocol):
    # RESP3 is redis-py's default. Naming it would also change the shapes of results, which these libraries cannot read.
    choice = "&protocol=2" if protocol == 2 else ""
    return f"redis://127.0.0.1:{port}?socket_timeout=60&socket_connect_timeout=60{choice}"


def embed(text):
    """Texts are near each other if they share words."""
    words = [random.Random(word) for word in text.split()]
    return [sum(word.gauss(0, 1) for word in words) for _ in range(DIMENSIONS)]


def topic(n):
    return " ".join(f"{word}{n}" for word in "abcdefgh")


class Talk(TypedDict):
    said: Annotated[list, operator.add]


def graph(saver):
    builder = StateGraph(Talk).add_node("ask", lambda _: {"said": [interrupt("and?")]})
    return builder.add_edge(START, "ask").compile(checkpointer=saver)


def checkpointer(url, name):
    saver = RedisSaver(url, ttl={"default_ttl": 60})
    saver.setup()
    talk, thread = graph(saver), {"configurable": {"thread_id": f"{name}@example.org"}}

    def step(n):
        check.assertEqual(talk.invoke({"said": [2 * n]}, thread)["__interrupt__"][0].value, "and?")
        check.assertEqual(talk.invoke(Command(resume=2 * n + 1), thread)["said"], list(range(2 * n + 2)))
        check.assertEqual(len(list(saver.list(thread, filter={"source": "input"}))), n + 1)

    return step


def async_checkpointer(url, name):
    def thread(n):
        return {"configurable": {"thread_id": f"{name}-{n}"}}

    async def step(n):
        async with AsyncRedisSaver.from_conn_string(url) as saver:
            talk = graph(saver)
            await talk.ainvoke({"said": [n]}, thread(n))
            if n > 0:
                check.assertEqual(await talk.ainvoke(Command(resume="end"), thread(n - 1)), {"said": [n - 1, "end"]})
                await saver.adelete_thread(f"{name}-{n - 1}")
                check.assertEqual([state async for state in talk.aget_state_history(thread(n - 1))], [])

    return lambda n: asyncio.run(step(n))


def store(url, name):
    index = {"dims": DIMENSIONS, "embed": lambda texts: [embed(text) for text in texts], "fields": ["text"]}
    memories, space = RedisStore(redis.Redis.from_url(url), index=index), ("memories", name)
    memories.setup()

    def step(n):
        memories.put(space, f"m-{n}", {"text": "a draft"})
        memories.put(space, f"m-{n}", {"text": topic(n), "n": n})
        check.assertEqual(memories.get(space, f"m-{n // 2}").value["n"], n // 2)
        check.assertEqual(memories.search(space, query=f"about {topic(n // 2)}", limit=2)[0].key, f"m-{n // 2}")
        memories.put(space, "brief", {"text": "soon gone"})
        memories.delete(space, "brief")
        check.assertCountEqual([item.value["n"] for item in memories.search(space, limit=n + 5)], range(n + 1))

    return step


def semantic_cache(url, name):
    cache = SemanticCache(
        name,
        redis_url=url,
        vectorizer=CustomVectorizer(embed),
        distance_threshold=0.25,
        ttl=3600,
        filterable_fields=[{"name": "n", "type": "numeric"}],
    )

    def answers(n, **options):
        return [hit["response"] for hit in cache.check(f"about {topic(n)}", num_results=3, **options)]

    def step(n):
        check.assertEqual(answers(n), [])
        cache.store(topic(n), f"answer {n}", filters={"n": n})
        check.assertEqual([answers(n), answers(n // 2)], [[f"answer {n}"], [f"answer {n // 2}"]])
        check.assertEqual(answers(n, filter_expression=Num("n") < n), [])
        check.assertEqual(cache.index.info()["num_docs"], n + 1)

    return step


def hash_model(url, name):
    class Customer(HashModel, index=True):
        email: str = Field(index=True)
        bio: str = Field(index=True, full_text_search=True)
        age: int = Field(index=True, sortable=True)

        class Meta:
            database = redis.Redis.from_url(url, decode_responses=True)
            global_key_prefix = name

    SchemaDetector(conn=Customer.db()).run()

    def step(n):
        Customer(email=f"c-{n}@example.org", bio=topic(n), age=-1).save().update(age=n)
        check.assertEqual(Customer.find(Customer.email == f"c-{n // 2}@example.org").first().age, n // 2)
        check.assertEqual(Customer.find((Customer.bio % f"c{n}") | (Customer.age < 0)).count(), 1)
        check.assertEqual([found.age for found in Customer.find().sort_by("age").all()], list(range(n + 1)))

    return step


def json_model(url, name):
    connection = redis.Redis.from_url(url, decode_responses=True)

    class Address(JsonModel, index=True):
        city: str = Field(index=True)

        class Meta:
            database = connection
            embedded = True

    class Order(JsonModel, index=True):
        number: int = Field(index=True, sortable=True)
        labels: list[str] = Field(index=True)
        address: Address

        class Meta:
            database = connection
            global_key_prefix = name

    SchemaDetector(conn=connection).run()

    def step(n):
        for label in ["paid", "void"]:
            Order(number=n, labels=["web", label], address=Address(city="São Paulo")).save()
        check.assertEqual(Order.find(Order.labels << ["void"]).delete(), 1)
        found = Order.find((Order.address.city == "São Paulo") & (Order.number >= 0)).sort_by("-number").all()
        check.assertEqual([order.number for order in found], list(range(n, -1, -1)))

    return step


APPLICATIONS = [checkpointer, async_checkpointer, store, semantic_cache, hash_model, json_model]


def keep_working(step, has_begun, dead):
    """Takes steps until two have begun after the node's death."""
    numbers = itertools.count(1)
    try:
        step(next(numbers))
    finally:
        has_begun.set()
    while not dead.is_set():
        step(next(numbers))
    for n in itertools.islice(numbers, 2):
        step(n)


class NodeLoss(unittest.TestCase):
    def test_no_application_notices(self):
        self.assertEqual(int(redis.Redis.from_url(url(PORTS[0], 3)).client_info()["resp"]), 3)
        steps, has_begun, dead = {}, threading.Event(), threading.Event()
        for application, protocol in itertools.product(APPLICATIONS, [2, 3]):
            name = f"{application.__name__}{protocol}"
            application(url(PORTS[0], protocol), name)(0)
            steps[name] = application(url(PORTS[(protocol - 1) % len(PORTS)], protocol), name)
        with ThreadPoolExecutor(len(steps)) as pool:
            runs = {name: pool.submit(keep_working, step, has_begun, dead) for name, step in steps.items()}
            try:
                # When the first has ended a step, the others are in the middle of theirs.
                has_begun.wait()
                if "VICTIM_PID" in os.environ:
                    os.kill(int(os.environ["VICTIM_PID"]), signal.SIGKILL)
            finally:
                dead.set()
        for name, run in runs.items():
            with self.subTest(name):
                run.result()


if __name__ == "__main__":
    unittest.main(warnings="ignore")
