// Locks, rate limiters and a cache of Node.js. ../templates.py describes the input and output.
import { createRequire } from "node:module";
import { createInterface } from "node:readline";

const require = createRequire(new URL("../../node/", import.meta.url));
const { createKeyv } = require("@keyv/redis");
const Redis = require("ioredis");
const { RedisStore } = require("rate-limit-redis");
const { RateLimiterRedis } = require("rate-limiter-flexible");
const Redlock = require("redlock");

const HOUR_MS = 3_600_000;
const input = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
const send = (message) => console.log(JSON.stringify(message));
const thrice = async (action) => [await action(), await action(), await action()];

async function expire() {
  send("expire");
  await input.next();
}

async function useRedlock(client) {
  const redlock = new Redlock([client], { retryCount: 0 });
  const take = () => redlock.lock("report", HOUR_MS).then(() => "taken", (error) => error.name);
  const first = await redlock.lock("report", HOUR_MS);
  send(["Redlock: held lock", await take()]);
  await (await first.extend(HOUR_MS)).unlock();
  send(["Redlock: released lock", await thrice(take)]);
  await expire();
  send(["Redlock: expired lock", await thrice(take)]);
}

async function useLimiter(name, { hit, reset, count }) {
  send([`${name}: hits`, await thrice(hit)]);
  await reset();
  send([`${name}: hits after a reset`, await thrice(hit)]);
  await expire();
  send([`${name}: the next window`, [await thrice(count), await thrice(hit)]]);
}

async function useLimiters(client) {
  const limiter = new RateLimiterRedis({ storeClient: client, points: 10, duration: HOUR_MS / 1000 });
  await useLimiter("rate-limiter-flexible", {
    hit: async () => (await limiter.consume("ann")).consumedPoints,
    reset: () => limiter.delete("ann"),
    count: async () => (await limiter.get("ann"))?.consumedPoints,
  });
  await limiter.delete("ann");
  await limiter.block("ann", 0);
  await expire();
  send(["rate-limiter-flexible: blocked for good", (await limiter.get("ann"))?.remainingPoints]);

  const store = new RedisStore({ sendCommand: (...words) => client.call(...words) });
  await store.init({ windowMs: HOUR_MS });
  await useLimiter("rate-limit-redis", {
    hit: async () => (await store.increment("ann")).totalHits,
    reset: () => store.resetKey("ann"),
    count: async () => (await store.get("ann"))?.totalHits,
  });
}

async function useKeyv(url) {
  const cache = createKeyv(url, { namespace: "shop" });
  await cache.set("price", "old", HOUR_MS);
  await cache.clear();
  send(["Keyv: clear of a live entry", await cache.get("price")]);
  await cache.set("price", "new", HOUR_MS);
  send(["Keyv: clear, and a new entry", await cache.get("price")]);
  await expire();
  await cache.clear();
  send(["Keyv: clear of an expired entry", await thrice(() => cache.get("price"))]);
  await cache.disconnect();
}

for await (const url of input) {
  const client = new Redis(url);
  await useRedlock(client);
  await useLimiters(client);
  await useKeyv(url);
  client.disconnect();
  send("done");
}
