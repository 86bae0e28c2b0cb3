"""Fixtures that pytest finds once the package is installed."""

from collections.abc import Iterator

import pytest

from ._server import Server, start


@pytest.fixture
def shoal_server() -> Iterator[Server]:
    """A new, empty Shoal server for this test. Override the fixture to pass directives."""
    with start() as server:
        yield server


@pytest.fixture
def shoal_url(shoal_server: Server) -> str:
    """The URL of `shoal_server`, for any Redis client."""
    return shoal_server.url
