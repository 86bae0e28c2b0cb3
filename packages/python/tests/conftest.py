from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import redis
from support import start

import shoal_cache


@pytest.fixture(scope="session", params=[1, 3], ids=["one_node", "three_nodes"])
def nodes(request):
    return request.param


@pytest.fixture(scope="session")
def server(nodes):
    with start(nodes) as server:
        yield server


@pytest.fixture
def raw(server):
    """A plain client of the emptied server."""
    with redis.from_url(server.url, protocol=2, socket_timeout=30) as client:
        client.flushall()
        yield client


@pytest.fixture
def open_cache(server, raw):
    """Opens a cache with a client of its own, as another process would."""
    with ExitStack() as stack:

        def open_cache(node=0, name="c", timeout=10, **options):
            url = server.nodes[node % len(server.nodes)].url
            return stack.enter_context(shoal_cache.connect(url, timeout=timeout)).cache(name, **options)

        yield open_cache


@pytest.fixture
def cache(open_cache):
    return open_cache(near="1mb")


@pytest.fixture
def other(open_cache):
    """The same keys through another node, without a near cache."""
    return open_cache(1)


@pytest.fixture
def pool():
    with ThreadPoolExecutor(32) as pool:
        yield pool
