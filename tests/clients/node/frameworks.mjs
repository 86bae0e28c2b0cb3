// Sessions, limits and caches as Node's frameworks keep them. Where there are several nodes, each side talks to another.
import assert from "node:assert/strict";
import { createServer } from "node:http";
import { describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import KeyvMemcache from "@keyv/memcache";
import KeyvRedis from "@keyv/redis";
import { createAdapter } from "@socket.io/redis-adapter";
import { createCache } from "cache-manager";
import { RedisStore as SessionStore } from "connect-redis";
import express from "express";
import { rateLimit } from "express-rate-limit";
import session from "express-session";
import Redis from "ioredis";
import { Keyv } from "keyv";
import { RedisStore as LimitStore } from "rate-limit-redis";
import { createClient } from "redis";
import { Server } from "socket.io";
import { io } from "socket.io-client";

const ports = process.env.PORTS.split(" ").map(Number);
const memcachedPorts = process.env.MEMCACHED_PORTS.split(" ").map(Number);
const port = (at) => ports[at % ports.length];
const patience = { timeout: 60_000 };

async function eventually(holds, what) {
  const until = Date.now() + 45_000;
  while (!(await holds())) {
    assert.ok(Date.now() < until, `never: ${what}`);
    await sleep(10);
  }
}

async function nodeRedis(at) {
  const client = createClient({ url: `redis://127.0.0.1:${port(at)}` });
  client.on("error", () => {});
  await client.connect();
  return client;
}

function listen(app) {
  return new Promise((resolve) => {
    const server = createServer(app).listen(0, "127.0.0.1", () => {
      resolve({ server, url: `http://127.0.0.1:${server.address().port}` });
    });
  });
}

describe("Express", patience, () => {
  it("keeps sessions of connect-redis", async () => {
    const clients = [await nodeRedis(0), await nodeRedis(1)];
    const servers = await Promise.all(
      clients.map((client) => {
        const app = express();
        const store = new SessionStore({ client, prefix: "express:" });
        app.use(session({ store, secret: "not one", resave: false, saveUninitialized: false }));
        app.get("/", (request, response) => {
          request.session.visits = (request.session.visits ?? 0) + 1;
          response.send(String(request.session.visits));
        });
        app.get("/leave", (request, response) => request.session.destroy(() => response.send("gone")));
        return listen(app);
      }),
    );
    const first = await fetch(servers[0].url);
    assert.equal(await first.text(), "1");
    const cookie = first.headers.get("set-cookie").split(";")[0];
    const visit = async (at, path = "/") => (await fetch(servers[at].url + path, { headers: { cookie } })).text();
    assert.equal(await visit(1), "2");
    assert.equal(await visit(0), "3");
    assert.equal(await visit(1, "/leave"), "gone");
    assert.equal(await visit(0), "1");
    servers.forEach(({ server }) => server.closeAllConnections() ?? server.close());
    await Promise.all(clients.map((client) => client.close()));
  });

  it("limits rates over all instances", async () => {
    const clients = [await nodeRedis(0), await nodeRedis(1)];
    await clients[0].flushAll();
    const servers = await Promise.all(
      clients.map((client) => {
        const app = express();
        const sendCommand = (...args) => client.sendCommand(args);
        app.use(rateLimit({ windowMs: 60_000, limit: 5, store: new LimitStore({ sendCommand, prefix: "limit:" }) }));
        app.get("/", (_, response) => response.send("in"));
        return listen(app);
      }),
    );
    const seen = [];
    for (let i = 0; i < 8; i++) seen.push((await fetch(servers[i % 2].url)).status);
    assert.deepEqual(seen, [200, 200, 200, 200, 200, 429, 429, 429]);
    servers.forEach(({ server }) => server.closeAllConnections() ?? server.close());
    await Promise.all(clients.map((client) => client.close()));
  });
});

it("Socket.IO reaches rooms on all instances", patience, async () => {
  const servers = [];
  for (const at of [0, 1]) {
    const [publisher, subscriber] = [new Redis(port(at)), new Redis(port(at))];
    const { server, url } = await listen(express());
    const sockets = new Server(server, { adapter: createAdapter(publisher, subscriber) });
    sockets.on("connection", (socket) => socket.join("room"));
    servers.push({ sockets, server, url, publisher, subscriber });
  }
  const clients = servers.map(({ url }) => io(url, { transports: ["websocket"] }));
  const heard = [[], []];
  clients.forEach((client, at) => client.on("news", (text) => heard[at].push(text)));
  await eventually(() => clients.every((client) => client.connected), "both are connected");
  await eventually(async () => (await servers[0].sockets.in("room").fetchSockets()).length === 2, "each knows both");
  for (let i = 0; i < 20; i++) servers[i % 2].sockets.to("room").emit("news", i);
  await eventually(() => heard.every((texts) => texts.length === 20), "all was heard");
  heard.forEach((texts) => assert.deepEqual(texts.sort((a, b) => a - b), Array.from({ length: 20 }, (_, i) => i)));
  clients.forEach((client) => client.close());
  for (const { sockets, publisher, subscriber } of servers) {
    await sockets.close();
    publisher.disconnect();
    subscriber.disconnect();
  }
});

describe("caches", patience, () => {
  const stores = {
    "keyv over Redis": () => new KeyvRedis(`redis://127.0.0.1:${port(0)}`),
    "keyv over memcached": () => new KeyvMemcache(`127.0.0.1:${memcachedPorts[0]}`),
  };
  for (const [name, store] of Object.entries(stores)) {
    it(name, async () => {
      const keyv = new Keyv({ store: store(), namespace: "keyv" });
      keyv.on("error", () => {});
      const value = { a: [1, null, "☃"] };
      await keyv.set("k", value);
      assert.deepEqual(await keyv.get("k"), value);
      assert.deepEqual(await keyv.get(["k", "missing"]), [value, undefined]);
      assert.equal(await keyv.delete("k"), true);
      assert.equal(await keyv.get("k"), undefined);
      await keyv.set("short", 1, 1000);
      await eventually(async () => (await keyv.get("short")) === undefined, "an item expires");
      await keyv.disconnect();
    });
  }

  it("cache-manager", async () => {
    const caches = [0, 1].map((at) => createCache({ stores: [new Keyv({ store: new KeyvRedis(`redis://127.0.0.1:${port(at)}`) })] }));
    await caches[0].clear();
    let made = 0;
    const make = () => ++made;
    for (const cache of [...caches, ...caches]) assert.equal(await cache.wrap("wrapped", make, 60_000), 1);
    await caches[0].mset([{ key: "a", value: 1 }, { key: "b", value: 2, ttl: 60_000 }]);
    assert.deepEqual(await caches[1].mget(["a", "b", "c"]), [1, 2, undefined]);
    await caches[1].del("a");
    assert.equal(await caches[0].get("a"), undefined);
    await Promise.all(caches.map((cache) => cache.disconnect()));
  });
});
