"""Compares the CPU time of a near hit with that of a read from diskcache, and fails unless it is lower.

Install the wheel and diskcache, then run `python benchmark.py`.
"""

import sys
import tempfile
import time
from collections.abc import Callable

import diskcache

import shoal_cache

ROUNDS = 7
READS = 1000
VALUES = {
    "100-byte string": "x" * 100,
    "20 KB page": '<p class="a">hi</p>\n' * 1000,
    "small dict": {"id": 7, "name": "teapot", "price": 19.5, "tags": ["kitchen", "sale"]},
    "100 dicts": [{"id": number, "name": f"item {number}", "price": number / 4} for number in range(100)],
}


def cost_us(get: Callable[[str], object], key: str) -> float:
    assert get(key) == VALUES[key]
    began = time.process_time()
    for _ in range(READS):
        get(key)
    return (time.process_time() - began) / READS * 1e6


def main() -> None:
    ratios = []
    with shoal_cache.start() as server, tempfile.TemporaryDirectory() as path, diskcache.Cache(path) as disk:
        caches = [server.cache("near", near="64mb"), disk, server.cache("remote")]
        print(f"{'CPU time in us':16}{'near hit':>10}{'diskcache':>10}{'no near':>10}{'near/disk':>10}")
        for key, value in VALUES.items():
            for cache in caches:
                cache.set(key, value)
            # The caches take turns, so that a busy moment does not hit only one of them.
            rounds = [[cost_us(cache.get, key) for cache in caches] for _ in range(ROUNDS)]
            near_us, disk_us, remote_us = map(min, zip(*rounds, strict=True))
            ratios.append(near_us / disk_us)
            print(f"{key:16}{near_us:10.1f}{disk_us:10.1f}{remote_us:10.1f}{ratios[-1]:10.2f}")
    if max(ratios) >= 1:
        sys.exit("a near hit is not cheaper than a read from diskcache")


if __name__ == "__main__":
    main()
