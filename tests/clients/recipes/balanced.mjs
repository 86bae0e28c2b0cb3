// Clients for haproxy.py, with their default settings. Prints a client's name after each of its successes.
//
//   node balanced.mjs HOST CONNECTIONS
import { setTimeout as sleep } from "node:timers/promises";
import Redis from "ioredis";
import { createClient } from "redis";

const [host, connections] = process.argv.slice(2);
const ignore = () => {};

async function repeat(name, work) {
  for (;;) {
    await work().then(
      () => console.log(name),
      (error) => console.log(`${name} ${error.message}`),
    );
    await sleep(50);
  }
}

const ioredis = () => new Redis(6379, host).on("error", ignore);
const kinds = {
  ioredis: async (name) => {
    const client = ioredis();
    await client.ping();
    repeat(name, () => client.incr(name));
  },
  "ioredis-blocked": async (name) => {
    const client = ioredis();
    await client.ping();
    repeat(name, () => client.blpop("jobs", 0));
  },
  "ioredis-subscriber": async (name) => {
    await ioredis()
      .on("message", () => console.log(name))
      .subscribe("news");
  },
  "node-redis": async (name) => {
    const client = await createClient({ socket: { host } }).on("error", ignore).connect();
    repeat(name, () => client.incr(name));
  },
};
// One after the other, so that each node gets one of each kind.
for (const [kind, start] of Object.entries(kinds)) {
  for (let number = 0; number < Number(connections); number += 1) await start(`${kind}:${number}`);
}
