import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { shared, ShoalError, start } from "shoal-cache";
import { connectIoredis, connectNodeRedis, temporaryDirectory } from "./kit.mts";

test("ioredis and node-redis run a Lua script", async () => {
  const script = "return redis.call('INCRBY', KEYS[1], cjson.decode(ARGV[1]).by)";
  await using server = await start();
  using ioredis = connectIoredis(server.url);
  using nodeRedis = await connectNodeRedis({ url: server.url });
  assert.equal(await ioredis.eval(script, 1, "count", '{"by":2}'), 2);
  assert.equal(await nodeRedis.eval(script, { keys: ["count"], arguments: ['{"by":3}'] }), 5);
});

test("advance expires keys", async () => {
  await using server = await start();
  using redis = connectIoredis(server.url);
  await redis.set("hour", "1", "EX", 3600);
  await redis.set("day", "1", "EX", 86_400);
  await server.advance(3_601_000);
  assert.deepEqual(await redis.mget("hour", "day"), [null, "1"]);
});

test("overlapping orders get their own answers", async () => {
  await using server = await start();
  await Promise.all([server.advance(1), assert.rejects(server.nodes[0].kill(), /--nodes/), server.advance(1)]);
});

test("directives override a file", async () => {
  const directory = temporaryDirectory();
  const config = join(directory, "shoal.conf");
  const unixsocket = join(directory, "socket");
  writeFileSync(config, "maxmemory 32mb\ntimeout 700\n");
  await using server = await start({ config, unixsocket, timeout: 900, rdbcompression: false, port: undefined });
  assert.equal(server.socket, unixsocket);
  using redis = connectIoredis(server.url);
  for (const [name, value] of Object.entries({ maxmemory: "33554432", timeout: "900", rdbcompression: "no" })) {
    assert.deepEqual(await redis.config("GET", name), [name, value]);
  }
});

test("close saves the data, or says why it could not", async () => {
  const options = { dir: temporaryDirectory(), save: [3600, 1] };
  {
    await using server = await start(options);
    using redis = connectIoredis(server.url);
    await redis.set("kept", "1");
  }
  const server = await start(options);
  using redis = connectIoredis(server.url);
  assert.equal(await redis.incr("kept"), 2);
  rmSync(options.dir, { recursive: true });
  writeFileSync(options.dir, "");
  await assert.rejects(server.close(), { name: "ShoalError", message: /sav|snapshot/ });
});

test("both clients connect by TLS as an ACL user", async () => {
  const cwd = temporaryDirectory();
  const request = `req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out cert
    -subj /CN=shoal -addext subjectAltName=IP:127.0.0.1`;
  execFileSync("openssl", request.split(/\s+/), { cwd, stdio: "pipe" });
  await using server = await start({
    "tls-cert-file": join(cwd, "cert"),
    "tls-key-file": join(cwd, "key"),
    "tls-auth-clients": false,
    user: ["app", "on", ">secret", "~app:*", "+@all"],
  });
  assert.match(server.url, /^rediss:/);
  const url = `rediss://app:secret@${new URL(server.url).host}`;
  const ca = readFileSync(join(cwd, "cert"));
  using ioredis = connectIoredis(url, { tls: { ca } });
  using nodeRedis = await connectNodeRedis({ url, socket: { tls: true, ca } });
  await ioredis.set("app:key", "value");
  assert.equal(await nodeRedis.get("app:key"), "value");
  await assert.rejects(ioredis.get("other"), /NOPERM/);
  await assert.rejects(nodeRedis.get("other"), /NOPERM/);
});

test("bad input is named", async () => {
  await assert.rejects(
    start({ maxmemroy: 1 }),
    (error) => error instanceof ShoalError && /maxmemroy/.test(error.message),
  );
  await assert.rejects(start({ nodes: 0 }), /--nodes <N>.*0 is not in/);
  await assert.rejects(start({ config: "absent.conf" }), /absent\.conf/);
  await assert.rejects(start({ requirepass: [] }), /requirepass needs a value/);
  // @ts-expect-error JavaScript can pass anything.
  await assert.rejects(start({ requirepass: null }), /requirepass takes .* not null/);
  // @ts-expect-error JavaScript can pass anything.
  await assert.rejects(start(3), /options must be an object/);
  await assert.rejects(shared(""), /directory must be a path/);
  await using server = await start();
  await assert.rejects(start({ port: new URL(server.url).port }), /in use/);
  for (const bad of [-1, 0.5, NaN, "1\nquit"]) await assert.rejects(server.advance(bad as number), RangeError);
});
