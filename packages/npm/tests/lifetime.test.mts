import assert from "node:assert/strict";
import { once } from "node:events";
import { readdirSync } from "node:fs";
import { test } from "node:test";
import { Worker } from "node:worker_threads";
import { start } from "shoal-cache";
import { allEnded, application, countRunning, temporaryDirectory } from "./kit.mts";

test("await using ends the server, even a paused one", async () => {
  const server = await start();
  {
    await using paused = server;
    process.kill(paused.pid, "SIGSTOP");
  }
  assert.equal(countRunning([server.pid]), 0);
  await server.close();
  await assert.rejects(server.advance(1), /the server is closed/);
});

test("orders fail once the server has died", async () => {
  await using server = await start();
  process.kill(server.pid, "SIGKILL");
  await assert.rejects(server.advance(1), /ended with SIGKILL/);
  await assert.rejects(server.advance(1), /ended with SIGKILL/);
});

test("Node waits for orders, but not for a forgotten server", async () => {
  using app = await application(`
    const [closed, used, unused] = await Promise.all([start(), start(), start()]);
    await closed.close();
    await Promise.all([used.advance(1), used.advance(1)]);
    return [used.pid, unused.pid];`);
  assert.deepEqual(await app.exited, [0, null]);
  await allEnded(app.result);
});

test("a server ends with its worker thread", async () => {
  const source = `require("shoal-cache").start().then(({ pid }) => require("worker_threads").parentPort.postMessage(pid))`;
  await allEnded(await once(new Worker(source, { eval: true }), "message"));
});

test("none of twenty servers survives its parent's kill -9, or leaves a file", async () => {
  const directory = temporaryDirectory();
  using app = await application(`
    process.env.TMPDIR = ${JSON.stringify(directory)};
    process.chdir(process.env.TMPDIR);
    process.stdin.resume();
    return Promise.all(Array.from({ length: 20 }, () => start()));`);
  const servers: { url: string; pid: number }[] = app.result;
  const pids = servers.map(({ pid }) => pid);
  assert.equal(new Set(servers.map(({ url }) => new URL(url).port)).size, 20);
  assert.equal(countRunning(pids), 20);
  app.child.kill("SIGKILL");
  await allEnded(pids);
  assert.deepEqual(readdirSync(directory), []);
});

test("workers share one server through their replacement, and it ends after the last", async () => {
  const body = `
    const { url, pid } = await shared(${JSON.stringify(temporaryDirectory())});
    const redis = new (require("ioredis"))(url);
    process.stdin.resume().on("end", () => redis.disconnect());
    return { pid, count: await redis.incr("workers") };`;
  const startWorkers = () => Promise.all(Array.from({ length: 4 }, () => application(body)));
  const old = await startWorkers();
  const successors = await startWorkers();
  for (const worker of old) worker.child.kill("SIGKILL");
  await Promise.all(old.map((worker) => worker.exited));
  successors.push(await application(body));
  for (const worker of successors) worker.child.stdin.end();

  const results = [...old, ...successors].map((worker) => worker.result);
  assert.deepEqual(results.map(({ count }) => count).sort(), [1, 2, 3, 4, 5, 6, 7, 8, 9]);
  for (const worker of successors) assert.deepEqual(await worker.exited, [0, null]);
  await allEnded(results.map(({ pid }) => pid));
});
