// The dashboard in headless Chromium, on three nodes of its own, while one is killed. SCREENSHOTS names a directory for pictures.
/* global document, NodeFilter, window */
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
    "cluster-rebuild-delay": 0,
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

async function findKeys(where, database, pattern, tag = "") {
  await where.getByLabel("Cache or database").selectOption({ label: database });
  await where.getByLabel("Pattern").fill(pattern);
  if (await where.getByLabel("Tag", { exact: true }).isVisible()) await where.getByLabel("Tag", { exact: true }).fill(tag);
  await where.getByRole("button", { name: "Find" }).click();
}

/** Runs in the page. Returns the texts that leave their cell or the window, and the cells that overlap or leave their section. */
function misplaced() {
  const wrong = document.documentElement.scrollWidth > window.innerWidth ? ["the page is too wide"] : [];
  const box = (thing) => thing.getBoundingClientRect();
  const leaves = (inner, outer) => inner.width > 0 && (inner.left < outer.left - 1 || inner.right > outer.right + 1);
  const overlap = (a, b) => Math.min(a.right, b.right) - Math.max(a.left, b.left) > 1 && Math.min(a.bottom, b.bottom) - Math.max(a.top, b.top) > 1;
  for (const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT), range = document.createRange(); texts.nextNode(); ) {
    range.selectNode(texts.currentNode);
    if (leaves(box(range), box(texts.currentNode.parentElement.closest("td, th, dd, section, body")))) wrong.push(texts.currentNode.data);
  }
  for (const cell of document.querySelectorAll("td, .controls > *, .panes > *")) {
    const covers = [...cell.parentElement.children].some((other) => other !== cell && overlap(box(cell), box(other)));
    if (covers || leaves(box(cell), box(cell.closest("section")))) wrong.push(cell.textContent);
  }
  return wrong;
}

before(async () => {
  for (const zone of ["a", "b", MARKUP]) await startNode(zone);
  redis = new Redis({ port: nodes[0].port, host: "127.0.0.1", password: PASSWORD, connectionName: MARKUP });
  await eventually(async () => (await redis.call("CLUSTER", "STATUS")).includes("left to do: nothing"));
  await redis.call("CACHE", "SET", "pages", "db=1", "maxmemory=1mb", "policy=allkeys-lru");
  await redis.pipeline().select(1).set("page", "text").select(0).set(MARKUP, "x".repeat(50_000)).exec();
  await redis.call("CLUSTER", "REGION", "ADD", 3, MARKUP);
  await redis.pipeline().expire(MARKUP, 36_000).call("TAG.SET", MARKUP, MARKUP).exec();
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
  await shows("#full.good", /Is there room\?Yes.*of 64 MB/);
  await shows("#hits", /hits\s*[\d.]+ %/);
  await shows("#latency", /99 %\s*[\d.]+ [µm]?s/);
  await shows("#memory", /\d MB/);
  await row("nodes", nodes[2].address).filter({ hasText: /\d+\.\d+\.\d+up for.*\d [MGT]B free/ }).waitFor();
  await shows("#caches", "of 1 MB");
  assert.equal(await page.locator(".map .cell").count(), 256);
  await page.getByRole("button", { name: "Sample" }).click();
  await redis.pipeline().config("SET", "slowlog-log-slower-than", 0).echo(MARKUP).config("SET", "slowlog-log-slower-than", -1).exec();
  for (const section of ["nodes", "bigkeys", "hotkeys", "slowlog", "locks", "regions", "clients"]) await shows(`#${section}`, MARKUP);
  assert.equal(await page.locator("main img").count(), 0);
  await screenshot("healthy");
});

it("finds keys page by page, and shows one", async () => {
  await redis.mset(Array.from({ length: 60 }, (_, n) => [`user:${n}`, n]).flat());
  await findKeys(page, "database 0", "user:*");
  const names = [];
  for (const range of ["1–25", "26–50", "51–60 of 60"]) {
    if (names.length > 0) await page.getByRole("button", { name: "Next" }).click();
    await shows("#browser .note", new RegExp(`^Keys ${range}`));
    names.push(...(await page.locator("#browser .link").allTextContents()));
  }
  assert.equal(new Set(names).size, 60);
  await page.getByRole("button", { name: "Close" }).click();
  assert.equal(await page.locator("#browser .link").count(), 0);

  await redis.set("packed", Buffer.from("\x81\xa4name\xa3Ada", "latin1"));
  await redis.hset(Buffer.from("odd\xff", "latin1"), MARKUP, Buffer.from([0xfe]));
  for (const [search, name, texts] of [
    [["pages", ""], "page", ["text", "TTLnone"]],
    [["database 0", "odd*"], "odd\\xff", ["1 field", `${MARKUP}hex fe`]],
    [["database 0", "packed"], "packed", ["81 a4 6e 61 6d 65 a3 41..name.A", /64 61 +da$/]],
    [["database 0", "", MARKUP], MARKUP, ["10 h", `Tags${MARKUP}`, /held for.*Node127.0.0.1:/, "Cut off: it has 48.8 KB"]],
  ]) {
    await findKeys(page, ...search);
    await page.getByRole("button", { name, exact: true }).click();
    for (const text of texts) await shows("#key", text);
  }
  assert.equal(await page.locator("main img").count(), 0);
});

it("opens the key browser on the database with the most keys, until the user chooses", async () => {
  await redis.pipeline().select(5).mset(Array.from({ length: 500 }, (_, n) => [n, n]).flat()).select(0).exec();
  const fresh = await open("default", PASSWORD);
  const database = fresh.getByLabel("Cache or database");
  await eventually(async () => (await database.inputValue()) === "5");
  await database.selectOption("4");
  // The second request follows the use of the first answer.
  await fresh.waitForRequest("**/api/nodes");
  await fresh.waitForRequest("**/api/nodes");
  assert.equal(await database.inputValue(), "4");
  await fresh.context().close();
  await redis.pipeline().select(5).flushdb().select(0).exec();
});

it("names the errors that the clients of any node get", async (test) => {
  const other = redis.duplicate({ port: nodes[1].port });
  test.after(() => other.disconnect());
  await other.pipeline().lpush(MARKUP, "x").eval("return {err = ARGV[1]}", 0, `${MARKUP} made up`).exec();
  for (const code of ["WRONGTYPE", MARKUP]) await shows("#errors .u-legend", code);
  assert.equal(await page.locator("main img").count(), 0);
});

it("calls only those times fast that are", async () => {
  for (const [times, tone, verdict] of [
    [{ median_us: 500, p99_us: 10_000 }, ".good", /Yes.*within 10 ms/],
    [{ median_us: 500, p99_us: 25_000 }, ".warn", /Some requests are slow.*within 25 ms/],
    [{ median_us: 50_000, p99_us: 100_000 }, ".warn", /Most requests are slow.*within 100 ms/],
    [{ median_us: null, p99_us: null }, ":not(.good)", "Idle"],
  ]) {
    await page.route("**/api/history?*", async (route) => {
      const json = await (await route.fetch()).json();
      json.points.forEach((point) => Object.assign(point, times));
      await route.fulfill({ json });
    });
    await shows(`#fast${tone}`, verdict);
  }
  await page.unrouteAll({ behavior: "ignoreErrors" });
});

it("folds a panel away while it is empty", async () => {
  await page.route("**/api/locks", (route) => route.fulfill({ json: { count: 0, locks: [] } }));
  await shows("#folded", "held locks");
  assert.ok(await page.locator("#locks").isHidden());
  await page.unrouteAll({ behavior: "ignoreErrors" });
  await shows("#locks", MARKUP);
  assert.doesNotMatch(await page.textContent("#folded"), /locks/);
});

it("fits a phone and a tablet without overlaps, and follows dark mode", async () => {
  const background = () => page.evaluate(() => window.getComputedStyle(document.body).backgroundColor);
  const light = await background();
  await page.emulateMedia({ colorScheme: "dark" });
  await eventually(async () => (await background()) !== light);
  for (const width of [320, 390, 768, 1060, 1280]) {
    await page.setViewportSize({ width, height: 800 });
    await eventually(() => page.evaluate(() => [...document.querySelectorAll(".u-wrap")].every((plot) => plot.clientWidth === plot.closest(".chart").clientWidth)));
    await screenshot(`width-${width}`);
    assert.deepEqual(await page.evaluate(misplaced), [], `${width} pixels`);
    assert.ok((await page.locator("#browser").boundingBox()).y < (await page.locator("#charts").boundingBox()).y);
  }
  await page.emulateMedia({ colorScheme: "light" });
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

it("names the cache that refuses writes before one that evicts", async (test) => {
  await redis.call("CACHE", "SET", "sessions", "db=2", "maxmemory=1mb", "policy=noeviction");
  const writer = redis.duplicate();
  test.after(() => writer.disconnect());
  const writes = () => Array.from({ length: 20 }, () => ["set", `${Math.random()}`, "x".repeat(10_000)]);
  await eventually(async () => {
    await writer.pipeline([["select", 1], ...writes(), ["select", 2], ...writes()]).exec();
    const [full, caches, errors] = await Promise.all(["#full", "#caches", "#errors"].map((section) => page.textContent(section)));
    return /Writes are refusedsessions .*pages uses/.test(full) && /sessionsrefuses writes.*pages/.test(caches) && /refused writes[1-9]/.test(errors);
  });
  await eventually(async () => (await page.locator("#full").boundingBox()).x < (await page.locator("#safe").boundingBox()).x);
  await screenshot("refusing");
  for (const cache of ["pages", "sessions"]) await redis.call("CACHE", "FLUSH", cache);
});

it("warns of a certificate and of files, beside a node that tells of neither", async () => {
  await page.route("**/api/nodes", async (route) => {
    const json = await (await route.fetch()).json();
    const [old = {}, own = {}] = json.nodes.map(({ info }) => info);
    Object.keys(old).filter((name) => /^(tls_|cluster_files|memory_limit)/.test(name)).forEach((name) => delete old[name]);
    Object.assign(own, { tls_server_cert_serial: "1F", tls_server_cert_expires_in_seconds: 36_000, cluster_files_disagree: 1 });
    await route.fulfill({ json });
  });
  await shows("#safe.bad", /A certificate ends soon.*expires in 10 h.*files differ/);
  await page.unrouteAll({ behavior: "ignoreErrors" });
});

it("shows a user only what it may see", async () => {
  await redis.acl("SETUSER", "viewer", "on", ">view", "+cluster|status");
  const own = await open("viewer", "view");
  await shows("#nodes", nodes[2].address, own);
  await shows("#slowlog", "may not see", own);
  assert.equal(await own.locator("button:visible").count(), 0);
  await redis.acl("SETUSER", "viewer", "+scan", "+get", "~user:7");
  await findKeys(own, "database 0", "*");
  await shows("#browser", "Keys 1–1 of 1", own);
  await own.getByRole("button", { name: "user:7" }).click();
  await shows("#key", /TagsYour user may not see.*7$/, own);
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
  await shows("#events", /Copies rebuilt.*Failover/);
  await shows("#safe", "no node to spare");
  await page.locator(`.map .cell[title*="${nodes[2].address}"], .map .lacking, .map .unserved`).first().waitFor({ state: "detached" });
  assert.ok(await page.evaluate(() => window.wasNotReloaded));
});

it("forgets the dead node, whose history a new browser still finds", async () => {
  await row("nodes", nodes[2].address).getByRole("button", { name: "Forget" }).click();
  await shows("dialog", `Forget ${nodes[2].address}?`);
  await page.locator("#confirm").click();
  await row("nodes", nodes[2].address).waitFor({ state: "detached" });
  await page.context().close();
  page = await open("default", PASSWORD);
  await shows("#events", /has been forgotten.*Failover.*refused in the cache sessions/);
  await shows("#memory", `${nodes[2].port}`);
});

it("says when its own node is gone, and has had no fault", async () => {
  clearInterval(load);
  redis.disconnect();
  nodes[0].child.kill("SIGKILL");
  await shows("#offline", "does not answer");
  assert.deepEqual(faults, []);
});
