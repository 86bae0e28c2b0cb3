// The dashboard in headless Chromium, on three nodes of its own, while one is killed. SCREENSHOTS names a directory for pictures.
/* global document, window */
import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import Redis from "ioredis";
import { chromium } from "playwright-core";

const TIMEOUT_MS = 60_000;
const PASSWORD = "a secret";
const MARKUP = "<img/src=x/onerror=alert(1)>";
/** Keeps Chromium from calling home. */
const FLAGS = ["--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"];

const nodes = [];
/** Errors of the page, and whatever it loads from elsewhere. */
const faults = [];
let browser, page, redis, load;

async function freePorts(count) {
  const servers = Array.from({ length: count }, () => createServer().listen(0, "127.0.0.1"));
  await Promise.all(servers.map((server) => once(server, "listening")));
  const ports = servers.map((server) => server.address().port);
  await Promise.all(servers.map((server) => once(server.close(), "close")));
  return ports;
}

/** Calls `attempt` until it returns something true. */
async function eventually(attempt) {
  for (const until = Date.now() + TIMEOUT_MS; ; await sleep(100)) {
    if (await attempt().catch(() => false)) return;
    assert.ok(Date.now() < until, `never: ${attempt}`);
  }
}

async function startNode(zone, joins = true) {
  const [port, clusterPort, adminPort] = await freePorts(3);
  const dir = mkdtempSync(join(tmpdir(), "dashboard-"));
  const directives = {
    port,
    dir,
    bind: "127.0.0.1",
    workers: 1,
    maxmemory: "64mb",
    requirepass: PASSWORD,
    "memcached-port": 0,
    "cluster-port": clusterPort,
    "cluster-secret": "the secret of this test",
    "cluster-lease-time": 2000,
    "admin-port": adminPort,
    "availability-zone": zone,
    ...(joins && nodes[0] && { join: `${nodes[0].address}@${nodes[0].clusterPort}` }),
  };
  const args = Object.entries(directives).flatMap(([name, value]) => [`--${name}`, `${value}`]);
  const child = spawn(process.env.SHOAL, args, { stdio: "ignore" });
  const node = { child, dir, port, clusterPort, address: `127.0.0.1:${port}`, url: `http://127.0.0.1:${adminPort}/` };
  nodes.push(node);
  await eventually(async () => (await fetch(`${node.url}health/ready`)).ok);
}

async function open(username, password) {
  const context = await browser.newContext({ httpCredentials: { username, password }, viewport: { width: 1280, height: 800 } });
  const page = await context.newPage();
  page.setDefaultTimeout(TIMEOUT_MS);
  page.on("pageerror", (error) => faults.push(error.stack));
  page.on("dialog", (dialog) => faults.push(dialog.message()));
  page.on("console", (message) => /Content Security Policy|Trusted/.test(message.text()) && faults.push(message.text()));
  page.on("request", (request) => request.url().startsWith(nodes[0].url) || faults.push(request.url()));
  await page.goto(nodes[0].url);
  return page;
}

const shows = (selector, text, where = page) => where.locator(selector).filter({ hasText: text }).first().waitFor();
const row = (section, text) => page.locator(`#${section} tr`).filter({ hasText: text });

async function screenshot(name) {
  if (process.env.SCREENSHOTS) await page.screenshot({ path: join(process.env.SCREENSHOTS, `${name}.png`), fullPage: true });
}

before(async () => {
  for (const zone of ["a", "b", MARKUP]) await startNode(zone);
  redis = new Redis({ port: nodes[0].port, host: "127.0.0.1", password: PASSWORD, connectionName: MARKUP });
  await eventually(async () => (await redis.call("CLUSTER", "STATUS")).includes("left to do: nothing"));
  await redis.call("CACHE", "SET", "pages", "db=1", "maxmemory=8mb");
  await redis.pipeline().select(1).set("page", "text").select(0).set(MARKUP, "x".repeat(50_000)).exec();
  await redis.call("ITEM.LOCK", MARKUP, 600_000);
  const requests = () => Array.from({ length: 20 }, (_, n) => [n % 4 ? "strlen" : "incr", n % 2 ? MARKUP : `key:${n}`]);
  load = setInterval(() => redis.pipeline(requests()).exec(), 100);
  const executablePath = process.env.CHROMIUM ?? execFileSync("sh", ["-c", "command -v chromium"]).toString().trim();
  browser = await chromium.launch({ executablePath, args: FLAGS });
  page = await open("default", PASSWORD);
  await page.evaluate(() => (window.wasNotReloaded = true));
});

after(async () => {
  clearInterval(load);
  redis?.disconnect();
  for (const { child, dir } of nodes) {
    if (child.kill("SIGKILL")) await once(child, "exit");
    rmSync(dir, { recursive: true });
  }
  await browser?.close();
});

it("shows a healthy cluster under load, and names as text", async () => {
  await shows("#safe", "Every partition has 2 copies");
  await shows("#fast", /\d{3} requests per second/);
  await shows("#full", "of 64 MB");
  await shows("#hits", /hits\s*[\d.]+ %/);
  await shows("#caches", "of 8 MB");
  assert.equal(await page.locator(".map .cell").count(), 256);
  await page.getByRole("button", { name: "Sample" }).click();
  await redis.pipeline().config("SET", "slowlog-log-slower-than", 0).echo(MARKUP).config("SET", "slowlog-log-slower-than", -1).exec();
  for (const section of ["nodes", "bigkeys", "hotkeys", "slowlog", "locks"]) await shows(`#${section}`, MARKUP);
  assert.equal(await page.locator("main img").count(), 0);
  await screenshot("healthy");
});

it("acts only after a confirmation", async () => {
  const keys = async () => (await redis.pipeline().select(1).dbsize().select(0).exec())[1][1];
  await row("nodes", nodes[1].address).getByRole("button", { name: "Drain" }).click();
  await shows("dialog", "copies would be made");
  await screenshot("confirmation");
  await page.keyboard.press("Escape");
  await row("caches", "pages").getByRole("button").click();
  await page.getByRole("button", { name: "Cancel" }).click();
  assert.equal(await keys(), 1);
  assert.doesNotMatch(await redis.call("CLUSTER", "STATUS"), /drain/);
  await row("caches", "pages").getByRole("button").click();
  await page.locator("#confirm").click();
  await eventually(async () => (await keys()) === 0);
});

it("shows a user only what it may see", async () => {
  await redis.acl("SETUSER", "viewer", "on", ">view", "+cluster|status");
  const own = await open("viewer", "view");
  await shows("#nodes", nodes[2].address, own);
  await shows("#slowlog", "may not see", own);
  assert.equal(await own.locator("button:visible").count(), 0);
  assert.deepEqual(await redis.acl("LOG"), []);
  await own.context().close();
});

it("shows a standby site with its lag, at both ends", async () => {
  assert.ok(await page.locator("#replication").isHidden());
  await startNode("c", false);
  const standby = new Redis({ port: nodes[3].port, host: "127.0.0.1", password: PASSWORD });
  await standby.pipeline().config("SET", "masterauth", PASSWORD).replicaof("127.0.0.1", nodes[0].port).quit().exec();
  await row("replication", nodes[3].address).filter({ hasText: /a standby site.*online.*\d [µm]?s/ }).waitFor();
  await screenshot("standby");
  const own = await page.context().newPage();
  own.setDefaultTimeout(TIMEOUT_MS);
  await own.goto(nodes[3].url);
  await shows("#replication", /its standby.*following.*\d [µm]?s/, own);
  const metrics = async ({ url }) => (await own.request.get(`${url}metrics`)).text();
  assert.match(await metrics(nodes[0]), /^shoal_follower_up\{follower="[\d.:]+"\} 1$/m);
  assert.match(await metrics(nodes[3]), /^shoal_import_lag_seconds\S* [\d.]+$/m);
  await own.close();
  nodes[3].child.kill("SIGKILL");
  await shows("#safe", "Replication is behind");
  await redis.config("SET", "repl-backlog-ttl", 1);
  await page.locator("#replication").waitFor({ state: "hidden" });
});

it("shows a killed node, the failover and the rebuilt copies without a reload", async () => {
  nodes[2].child.kill("SIGKILL");
  await row("nodes", nodes[2].address).filter({ hasText: "down" }).waitFor();
  await shows("#events", "Failover");
  await screenshot("failover");
  await shows("#events", "Copies rebuilt");
  await shows("#safe", "no node to spare");
  await page.locator(`.map .cell[title*="${nodes[2].address}"], .map .lacking, .map .unserved`).first().waitFor({ state: "detached" });
  assert.ok(await page.evaluate(() => window.wasNotReloaded));
});

it("fits a phone, and follows dark mode", async () => {
  const background = () => page.evaluate(() => window.getComputedStyle(document.body).backgroundColor);
  const light = await background();
  await page.setViewportSize({ width: 360, height: 740 });
  await page.emulateMedia({ colorScheme: "dark" });
  await eventually(async () => (await background()) !== light);
  await eventually(() => page.evaluate(() => document.documentElement.scrollWidth <= 360));
  await screenshot("phone");
});

it("says when its own node is gone, and has had no fault", async () => {
  clearInterval(load);
  redis.disconnect();
  nodes[0].child.kill("SIGKILL");
  await shows("#offline", "does not answer");
  assert.deepEqual(faults, []);
});
