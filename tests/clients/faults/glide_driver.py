"""Calls Valkey GLIDE, whose core is the same in all its languages. drivers.py describes the protocol."""

import asyncio
import sys

import glide

clients = {}


async def connect(mode, addresses):
    nodes = [glide.NodeAddress(host, int(port)) for host, port in (it.split(":") for it in addresses)]
    if mode == "cluster":
        config = glide.GlideClusterClientConfiguration(nodes, request_timeout=5000)
        return await glide.GlideClusterClient.create(config)
    return await glide.GlideClient.create(glide.GlideClientConfiguration(nodes, request_timeout=5000))


async def scan(client, pattern):
    is_cluster = isinstance(client, glide.GlideClusterClient)
    cursor = glide.ClusterScanCursor() if is_cluster else b"0"
    keys = []
    while True:
        cursor, found = await client.scan(cursor, match=pattern, count=50)
        keys += found
        if cursor.is_finished() if is_cluster else cursor == b"0":
            return keys


async def heard(client):
    latest = None
    while message := client.try_get_pubsub_message():
        latest = message.message
    return latest


async def check(client, prefix):
    values = {f"{prefix}{number}": b"%d" % number for number in range(20)}
    await client.mset(values)
    assert await client.mget(list(values)) == list(values.values()), "MGET"
    assert await client.delete(list(values)) == len(values), "DEL"
    kind = glide.ClusterBatch if isinstance(client, glide.GlideClusterClient) else glide.Batch
    batch = kind(is_atomic=True).incr(prefix).incr(prefix)
    assert await client.exec(batch, raise_on_error=True) == [1, 2], "a transaction"
    script = glide.Script("return redis.call('incrby', KEYS[1], 9)")
    assert await client.invoke_script(script, keys=[prefix]) == 11, "a script"


async def open_client(mode, addresses):
    client = await connect(mode, addresses)
    blocking = await connect(mode, addresses)
    ends = glide.ListDirection.LEFT, glide.ListDirection.RIGHT
    return {
        "strings.set": client.set,
        "strings.get": lambda key, _: client.get(key),
        "queue.push": lambda queue, job: client.rpush(queue, [job]),
        "queue.take": lambda queue, _: blocking.blmove(queue, f"{queue}:taken", *ends, 1),
        "queue.taken": lambda queue, _: client.lrange(f"{queue}:taken", 0, -1),
        "topic.subscribe": lambda channel, _: client.subscribe({channel}),
        "topic.publish": lambda channel, message: client.publish(message, channel),
        "topic.heard": lambda *_: heard(client),
        "scan": lambda pattern, _: scan(client, pattern),
        "size": lambda *_: client.dbsize(),
        "check": lambda prefix, _: check(client, prefix),
    }


def text(result):
    if isinstance(result, list):
        return " ".join(map(text, result))
    if isinstance(result, bytes):
        return result.decode()
    return "" if result is None else str(result)


async def serve(requests, replies):
    operations = None
    async for line in requests:
        words = line.decode().rstrip("\n").split(" ")
        try:
            if operations:
                result = await operations[words[0]](*words[1:])
            else:
                if line not in clients:
                    clients[line] = asyncio.create_task(open_client(words[1], words[3:]))
                operations = await clients[line]
                result = list(operations)
            replies.write(f"+{text(result)}\n".encode())
        except (glide.GlideError, AssertionError) as error:
            replies.write(f"-{error!r}\n".encode())
    replies.close()


async def main():
    server = await asyncio.start_server(serve, "127.0.0.1", int(sys.argv[1]))
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main())
