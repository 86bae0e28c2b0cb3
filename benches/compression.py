#!/usr/bin/env python3
"""What compression saves and costs with real pages: memory, hits in a full cache, and CPU time.

    compression.py SHOAL        SHOAL should be a release build; needs valkey-server

The pages are the HTML files under --pages, by default the documentation that rustup installs.
"""

import argparse
import contextlib
import itertools
import os
import random
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from gateways import Server, start
from instructions import Client, free_port

PAGES = 20_000
PAGE_BYTES = range(2_000, 1_000_000)
FRAGMENT_BYTES = (2_000, 8_000)
CACHE = "48mb"
ZIPF_EXPONENT = 0.9
CLIENTS = 50
# The servers get the same requests in turns, so that changes in the machine's speed affect all alike.
TURN = 1_000
REQUESTS = 150_000
# Sweeps end in this time, and the allocator returns what was freed.
SETTLING_S = 15

# A key, and the value to write. Without one, the key is read, and written if it is missing.
Request = tuple[int, bytes | None]


class Cache:
    """A server, and clients that each have one request under way."""

    def __init__(self, server: Server) -> None:
        self.server, self.hits = server, 0
        self.clients = [server.connect() for _ in range(CLIENTS)]

    def play(self, requests: Sequence[Request], values: Sequence[bytes]) -> None:
        for first in range(0, len(requests), CLIENTS):
            pairs = list(zip(self.clients, requests[first : first + CLIENTS], strict=False))
            for client, (key, value) in pairs:
                send(client, key, value)
            writers = []
            for client, (key, value) in pairs:
                if value is not None:
                    writers.append(client)
                elif (found := receive(client)) is None:
                    send(client, key, values[key])
                    writers.append(client)
                elif found == values[key]:
                    self.hits += 1
                else:
                    raise ValueError(f"page {key} has changed")
            for client in writers:
                client.reply()


def send(client: Client, key: int, value: bytes | None) -> None:
    words = [b"GET", b"page:%d" % key] if value is None else [b"SET", b"page:%d" % key, value]
    client.socket.sendall(
        b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(it), it) for it in words)
    )


def receive(client: Client) -> bytes | None:
    length = int(client.input.readline()[1:])
    return None if length < 0 else bytes(client.input.read(length + 2)[:-2])


def start_all(stack: contextlib.ExitStack, shoal: str, limit: str = "0") -> dict[str, Cache]:
    port, limited = free_port(), ["--maxmemory", limit, "--maxmemory-policy"]
    valkey = ["valkey-server", "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    caches = {"Valkey": Cache(Server(stack, [*valkey, *limited, "allkeys-lfu"], port))}
    for setting in ["no", "yes"]:
        node = start(stack, shoal, "--compression", setting, *limited, "allkeys-adaptive")
        caches[f"compression {setting}"] = Cache(node)
    return caches


def measure(caches: dict[str, Cache], requests: Sequence[Request], values: Sequence[bytes]) -> dict[str, str]:
    """The hits and the CPU time of each server."""
    before = {name: (cache.hits, cache.server.cpu_s()) for name, cache in caches.items()}
    for first, cache in itertools.product(range(0, len(requests), TURN), caches.values()):
        cache.play(requests[first : first + TURN], values)
    reads = max(1, sum(value is None for _, value in requests))
    return {
        name: f"{(cache.server.cpu_s() - before[name][1]) / len(requests) * 1e6:.1f} us, "
        f"{(cache.hits - before[name][0]) / reads:.1%} hits"
        for name, cache in caches.items()
    }


def report(what: str, figures: dict[str, str]) -> None:
    print(f"{what}:", "; ".join(f"{name}: {figure}" for name, figure in figures.items()), flush=True)


def zipf(draw: random.Random, keys: int) -> Callable[[], list[int]]:
    weights = list(itertools.accumulate((rank + 1) ** -ZIPF_EXPONENT for rank in range(keys)))
    return lambda: draw.choices(range(keys), cum_weights=weights, k=REQUESTS)


def with_room(shoal: str, what: str, values: Sequence[bytes], draw: random.Random) -> None:
    with contextlib.ExitStack() as stack:
        caches = start_all(stack, shoal)
        before = {name: cache.server.megabytes("RssAnon") for name, cache in caches.items()}
        report(f"{what}, writing all", measure(caches, list(enumerate(values)), values))
        time.sleep(SETTLING_S)
        grown = {name: cache.server.megabytes("RssAnon") - before[name] for name, cache in caches.items()}
        report(
            f"{what}, memory",
            {name: f"{mb:.0f} MB, {mb / grown['Valkey']:.2f}x" for name, mb in grown.items()},
        )
        mix = [(key, values[key] if draw.random() < 0.1 else None) for key in zipf(draw, len(values))()]
        report(f"{what}, by Zipf's law with a tenth of writes", measure(caches, mix, values))
        report(f"{what}, GET of a hot key", measure(caches, [(0, None)] * REQUESTS, values))


def when_full(shoal: str, what: str, values: Sequence[bytes], draw: random.Random) -> None:
    with contextlib.ExitStack() as stack:
        caches, keys = start_all(stack, shoal, CACHE), zipf(draw, len(values))
        measure(caches, [(key, None) for key in keys()], values)
        figures = measure(caches, [(key, None) for key in keys()], values)
        for name, cache in caches.items():
            held, resident = cache.clients[0].ask("DBSIZE"), cache.server.megabytes("RssAnon")
            figures[name] += f", {held} keys, {resident:.0f} MB"
        report(f"{what}, a full cache of {CACHE}", figures)


def with_random_bytes(shoal: str, draw: random.Random) -> None:
    with contextlib.ExitStack() as stack:
        requests = [(key % PAGES, draw.randbytes(1000)) for key in range(REQUESTS)]
        report("SET of 1,000 random bytes", measure(start_all(stack, shoal), requests, []))


def read_pages(directory: Path, draw: random.Random) -> list[bytes]:
    paths = [path for path in sorted(directory.rglob("*.html")) if path.stat().st_size in PAGE_BYTES]
    if not paths:
        raise SystemExit(f"{directory} has no pages: run `rustup component add rust-docs`, or name others")
    return [path.read_bytes() for path in draw.sample(paths, min(PAGES, len(paths)))]


def fragment(page: bytes, draw: random.Random) -> bytes:
    length = min(len(page), draw.randrange(*FRAGMENT_BYTES))
    return page[draw.randint(0, len(page) - length) :][:length]


def rust_documentation() -> Path:
    root = subprocess.run(["rustc", "--print", "sysroot"], check=True, capture_output=True, text=True)
    return Path(root.stdout.strip()) / "share/doc/rust/html"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("shoal", type=os.path.abspath)
    parser.add_argument("--pages", type=Path)
    options, draw = parser.parse_args(), random.Random(1)
    pages = read_pages(options.pages or rust_documentation(), draw)
    for what, values in [("pages", pages), ("fragments", [fragment(page, draw) for page in pages])]:
        print(f"{len(values)} {what} of {sum(map(len, values)) // len(values)} bytes on average")
        with_room(options.shoal, what, values, draw)
        when_full(options.shoal, what, values, draw)
    with_random_bytes(options.shoal, draw)


if __name__ == "__main__":
    main()
