// What the tests share.

import assert from "node:assert/strict";
import { spawn, spawnSync, type SpawnOptionsWithoutStdio } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import { Redis, type RedisOptions } from "ioredis";
import { createClient, type RedisClientOptions } from "redis";

/** ../test removes it. */
export function temporaryDirectory(): string {
  return mkdtempSync(join(tmpdir(), "with space-"));
}

export function connectIoredis(url: string, options: RedisOptions = {}): Redis & Disposable {
  const redis = new Redis(url, options);
  // A command that fails reports that itself.
  redis.on("error", () => {});
  return Object.assign(redis, { [Symbol.dispose]: () => redis.disconnect() });
}

export async function connectNodeRedis(options: Pick<RedisClientOptions, "url" | "socket">) {
  const redis = createClient(options);
  redis.on("error", () => {});
  await redis.connect();
  return Object.assign(redis, { [Symbol.dispose]: () => redis.destroy() });
}

/** Starts a program, and awaits the line of JSON that it prints. */
export async function run(program: string, args: string[], options: SpawnOptionsWithoutStdio = {}) {
  const child = spawn(program, args, { ...options, stdio: ["pipe", "pipe", "inherit"] });
  const exited = once(child, "exit");
  const line = await createInterface(child.stdout)[Symbol.asyncIterator]().next();
  assert(!line.done, `${program} has printed nothing`);
  return { child, exited, result: JSON.parse(line.value), [Symbol.dispose]: () => void child.kill("SIGKILL") };
}

/** Runs the body of an async function in another Node, as CommonJS, and awaits its result. */
export function application(body: string, options: SpawnOptionsWithoutStdio = {}) {
  const source = `const { start, shared } = require("shoal-cache");
    (async () => { ${body} })().then((result) => console.log(JSON.stringify(result)));`;
  return run(process.execPath, ["--eval", source], options);
}

/** Zombies do not count, as a container may have no process that reaps orphans. */
export function countRunning(pids: number[]): number {
  const { stdout, stderr, error } = spawnSync("ps", ["-o", "state=", "-p", pids.join()], { encoding: "utf8" });
  assert.ifError(error);
  assert.equal(stderr, "");
  return stdout.split("\n").filter((state) => state !== "" && state !== "Z").length;
}

/** Repeats a check until it passes, for changes that no event announces. */
export async function eventually(check: () => unknown): Promise<void> {
  const deadline = performance.now() + 60_000;
  for (;;) {
    try {
      await check();
      return;
    } catch (error) {
      if (performance.now() > deadline) throw error;
      await setTimeout(200);
    }
  }
}

export function allEnded(pids: number[]): Promise<void> {
  return eventually(() => assert.equal(countRunning(pids), 0));
}
