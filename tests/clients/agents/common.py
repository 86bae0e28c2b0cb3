"""The addresses of the nodes, and an embedding that needs no model."""

import os
import random

PORTS = os.environ["PORTS"].split()
DIMENSIONS = 256


def urls(scheme="redis", options=""):
    return [f"{scheme}://127.0.0.1:{port}?socket_timeout=60{options}" for port in PORTS]


def embed(text):
    """Texts are near each other if they share words."""
    words = [random.Random(word) for word in text.lower().split()]
    return [sum(word.gauss(0, 1) for word in words) for _ in range(DIMENSIONS)]
