"""get_or_compute and the decorator."""

import asyncio
import inspect
from concurrent.futures import wait
from contextlib import ExitStack

import pytest
from support import eventually, in_child, loading, lock_waiters, never, python

import shoal_cache


def test_one_caller_computes_each_key(open_cache, raw, pool):
    caches = [open_cache(node, near="1mb") for node in range(4)]
    runs = []

    def ask(cache):
        return [cache.get_or_compute(str(n), lambda n=n: runs.append(n) or [n], ttl=900) for n in range(20)]

    assert list(pool.map(ask, caches * 4)) == [[[n] for n in range(20)]] * 16
    assert sorted(runs) == list(range(20))
    assert 700 < raw.ttl("c:0") <= 900
    assert raw.execute_command("ITEM.LOCKS") == []


def test_a_loader_may_outlast_its_lock_and_placeholder(open_cache, other, raw, pool, monkeypatch):
    monkeypatch.setattr(shoal_cache._claim, "_PLACEHOLDER_MS", 1000)
    with loading(open_cache(timeout=2), "k", "slow"):
        first_end_ms = raw.execute_command("ITEM.LOCKS")[0][4]
        waiter = pool.submit(other.get_or_compute, "k", never)
        eventually(lambda: raw.time()[0] * 1000 > first_end_ms + 500)
    assert waiter.result() == "slow"
    assert raw.ttl("c:k") == -1


def test_another_process_takes_over_from_a_failing_loader(cache, other, raw, pool):
    with loading(cache, "k", KeyError("broken")) as failing:
        waiter = pool.submit(other.get_or_compute, "k", lambda: "second")
        eventually(lambda: lock_waiters(raw))
    assert isinstance(failing.exception(), KeyError)
    assert waiter.result() == cache.get("k") == "second"


def test_threads_share_a_failure_which_leaves_nothing(cache, raw, pool, monkeypatch):
    waiting = []
    monkeypatch.setattr("concurrent.futures.wait", lambda *args: waiting.append(1) or wait(*args))
    error = KeyError("broken")
    with loading(cache, "k", error):
        waiters = [pool.submit(cache.get_or_compute, "k", never) for _ in range(10)]
        eventually(lambda: len(waiting) == 10)
    assert [waiter.exception() for waiter in waiters] == [error] * 10
    eventually(lambda: not raw.keys() and not raw.execute_command("ITEM.LOCKS"), 15)


def test_another_process_takes_over_from_a_dead_one(server, other, raw, pool):
    code = "shoal_cache.connect(sys.argv[1]).cache('c').get_or_compute('k', lambda: input('loading\\n'))"
    with python(code, server.url) as child:
        assert child.stdout.readline() == "loading\n"
        waiter = pool.submit(other.get_or_compute, "k", lambda: "second")
        eventually(lambda: lock_waiters(raw))
    assert waiter.result() == other.get("k") == "second"


REMOVALS = {
    "key": lambda other, raw: other.delete("k"),
    "tag": lambda other, raw: other.delete_tagged("t"),
    "clear": lambda other, raw: other.clear(),
    "plain_tag": lambda other, raw: raw.execute_command("TAG.DEL", "ANY", "t"),
    "flush": lambda other, raw: raw.flushall(),
}


@pytest.mark.parametrize("removal", REMOVALS)
def test_a_removal_during_a_load_keeps_the_result_out(cache, other, raw, removal):
    with loading(cache, "k", "stale", tags=["t"]) as load:
        REMOVALS[removal](other, raw)
    assert load.result() == "stale"
    assert "k" not in cache
    assert raw.keys() == []


def test_a_caller_after_a_removal_does_not_share_the_earlier_load(cache, other, pool, monkeypatch):
    waiting = []
    monkeypatch.setattr("concurrent.futures.wait", lambda *args: waiting.append(1) or wait(*args))
    with loading(cache, "k", "stale", tags=["t"]):
        other.delete_tagged("t")
        late = pool.submit(cache.get_or_compute, "k", lambda: "fresh")
        eventually(lambda: waiting)
    assert late.result() == other.get("k") == "fresh"


@pytest.mark.parametrize("write", ["set", "add"])
def test_a_loading_key_is_missing_and_a_write_wins(cache, other, write):
    with loading(cache, "k", "stale"):
        assert "k" not in cache
        assert not other.touch("k", 900)
        with pytest.raises(KeyError):
            other.incr("k")
        getattr(other, write)("k", "written")
    assert cache.get("k") == "written"


def test_waiting_is_limited(cache, other):
    with loading(cache, "k", "slow"):
        for waiter in (cache, other):
            assert waiter.get_or_compute("k", lambda: "own", wait=0.1) == "own"
            assert (
                asyncio.run(waiter.aget_or_compute("k", lambda: asyncio.sleep(0, "own"), wait=0.1)) == "own"
            )
    assert other.get("k") == "slow"


def test_a_loader_may_use_other_keys_only(cache):
    with pytest.raises(RuntimeError, match="its own key"):
        cache.get_or_compute("k", lambda: cache.get_or_compute("k", never))
    assert cache.get_or_compute("k", lambda: cache.get_or_compute("inner", lambda: 1) + 1) == 2


def test_a_child_does_not_wait_for_a_thread_of_its_parent(cache):
    def child():
        cache.delete("k")
        cache.get_or_compute("k", lambda: "child")

    with loading(cache, "k", "parent"):
        in_child(child)
    assert cache.get("k") == "child"


@pytest.mark.parametrize("in_same_process", [True, False])
def test_a_hanging_loader_does_not_block_its_key_for_good(cache, other, raw, monkeypatch, in_same_process):
    monkeypatch.setattr(shoal_cache._claim, "_MIN_TERM_S", 0)
    with loading(cache, "k", "late", wait=1):
        eventually(lambda: not raw.execute_command("ITEM.LOCKS"), 15)
        (cache if in_same_process else other).get_or_compute("k", lambda: "second", wait=5)
        assert other.get("k") == "second"
    assert other.get("k") == "second"


@pytest.mark.parametrize(("tags", "stored"), [(["t"], "first"), (["u"], "second")])
def test_an_overdue_loader_still_stores_if_its_tags_are_watched(cache, other, raw, monkeypatch, tags, stored):
    monkeypatch.setattr(shoal_cache._claim, "_MIN_TERM_S", 0)
    with ExitStack() as later, loading(cache, "k", "first", tags=["t"], wait=1):
        eventually(lambda: not raw.execute_command("ITEM.LOCKS"), 15)
        later.enter_context(loading(other, "k", "second", tags=tags))
    assert other.get("k") == stored


def test_a_value_written_during_a_load_expires(cache, other):
    with loading(cache, "k", "slow"):
        other.set("k", "brief", ttl=0.01)
        eventually(lambda: "k" not in other, 15)
    assert "k" not in other


def test_closures_do_not_get_each_others_results(cache):
    def make(tenant):
        @cache.cached()
        def name():
            return tenant

        return name

    assert make("a")() == "a"
    with pytest.raises(TypeError, match="pass key="):
        make("b")


def test_decorator(cache):
    runs = []

    @cache.cached(ttl=900, tags=lambda product, **_: [f"product:{product}"])
    def price(product, currency="EUR"):
        runs.append(product)
        return len(runs)

    assert price(7) == price(product=7) == price(7, currency="EUR") == 1
    assert [price("7"), price(7, currency="USD"), price(8)] == [2, 3, 4]
    cache.delete_tagged("product:7")
    assert [price(7), price(8)] == [5, 4]
    assert price.invalidate(8)
    assert price(8) == 6
    assert price({"a": 1, "b": 2}) == price({"b": 2, "a": 1})
    assert price(frozendict(a=1, b=2)) == price(frozendict(b=2, a=1))
    with pytest.raises(TypeError, match="pass key="):
        price(object())
    with pytest.raises(TypeError, match="pass key="):
        cache.cached()(lambda: 1)


def test_decorator_leaves_annotations_alone(cache):
    @cache.cached()
    def size(items: OnlyForTypeCheckers):  # noqa: F821
        return len(items)

    assert size([1, 2]) == 2


def test_decorated_method(cache):
    class Shop:
        @cache.cached(key=lambda self, product: f"stock:{product}")
        def stock(self, product):
            return product * 2

    assert Shop().stock(4) == cache.get("stock:4") == 8


def test_tasks_compute_once(cache, other, raw):
    runs = []

    async def double(number):
        runs.append(number)
        await asyncio.sleep(0.1)
        return 2 * number

    functions = [one.cached(tags=["t"])(double) for one in (cache, other)]
    assert inspect.iscoroutinefunction(functions[0])

    async def main():
        return await asyncio.gather(*(function(n) for function in functions * 3 for n in range(40)))

    assert asyncio.run(main()) == list(range(0, 80, 2)) * 6
    assert sorted(runs) == list(range(40))
    assert cache.delete_tagged("t") == 40


def test_a_cancelled_task_hands_over(cache, raw):
    async def main():
        # The delays cancel it at different steps, also while a thread is taking the lock.
        for step in range(20):
            key = str(step)
            stuck = asyncio.create_task(cache.aget_or_compute(key, asyncio.Event().wait))
            await asyncio.sleep(step / 2000)
            waiter = asyncio.create_task(cache.aget_or_compute(key, lambda: asyncio.sleep(0, 1), wait=15))
            await asyncio.sleep(step / 2000)
            stuck.cancel()
            assert await waiter == cache.get(key) == 1

    asyncio.run(main())
    eventually(lambda: not raw.execute_command("ITEM.LOCKS"), 15)


async def begin_load(cache, may_end):
    began = asyncio.Event()
    task = asyncio.create_task(cache.aget_or_compute("k", lambda: began.set() or may_end.wait()))
    await began.wait()
    return task


def test_a_waiter_stays_cancelled_if_its_flight_ends_at_that_moment(cache, monkeypatch):
    wrap_future = asyncio.wrap_future

    async def main():
        def end_and_cancel(future):
            ended = wrap_future(future)
            ended.add_done_callback(lambda _: waiter.cancel())
            may_end.set()
            return ended

        may_end = asyncio.Event()
        leader = await begin_load(cache, may_end)
        monkeypatch.setattr(asyncio, "wrap_future", end_and_cancel)
        waiter = asyncio.create_task(cache.aget_or_compute("k", never))
        await asyncio.wait([leader, waiter])
        assert waiter.cancelled()

    asyncio.run(main())


def test_a_plain_call_does_not_wait_for_a_task_that_it_blocks(cache, monkeypatch):
    monkeypatch.setattr("concurrent.futures.wait", lambda *_: pytest.fail("the loop is blocked"))

    async def main():
        leader = await begin_load(cache, asyncio.Event())
        assert cache.get_or_compute("k", lambda: "own") == "own"
        leader.cancel()

    asyncio.run(main())
