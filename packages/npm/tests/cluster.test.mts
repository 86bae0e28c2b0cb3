import assert from "node:assert/strict";
import { test } from "node:test";
import { start } from "shoal-cache";
import { connectIoredis, connectNodeRedis, countRunning, eventually } from "./kit.mts";

test("three nodes keep their keys through a kill, a stop and a silent node", async () => {
  await using cluster = await start({ nodes: 3, "cluster-lease-time": 2000 });
  const [first, second, third] = cluster.nodes;
  const down = () => cluster.nodes.filter((node) => node.pid === null);
  const keys = Array.from({ length: 100 }, (_, index) => `key:${index}`);
  using ioredis = connectIoredis(first.url);
  using nodeRedis = await connectNodeRedis({ url: second.url });
  await Promise.all(keys.map((key) => ioredis.set(key, key)));
  await assert.rejects(first.start(), /member 0 is running/);

  const killed = first.pid;
  assert(killed);
  await first.kill();
  assert.deepEqual(down(), [first]);
  assert.equal(countRunning([killed]), 0);
  await eventually(async () => assert.deepEqual(await nodeRedis.mGet(keys), keys));
  await first.start();

  // From here on, each client reads from a node that has come back at its old URL.
  await second.stop();
  assert.deepEqual(down(), [second]);
  await eventually(async () => assert.deepEqual(await ioredis.mget(keys), keys));
  await second.start();

  assert(first.pid && second.pid && third.pid);
  process.kill(third.pid, "SIGSTOP");
  await eventually(async () => assert.deepEqual(await nodeRedis.mGet(keys), keys));

  await cluster.close();
  assert.equal(countRunning([cluster.pid, first.pid, second.pid, third.pid]), 0);
});
