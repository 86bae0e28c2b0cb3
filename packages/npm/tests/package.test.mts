import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { cpSync, existsSync, mkdirSync, readFileSync, symlinkSync } from "node:fs";
import { join, resolve } from "node:path";
import { test } from "node:test";
import { start } from "shoal-cache";
import { application, countRunning, run, temporaryDirectory } from "./kit.mts";

const COMMAND = "node_modules/.bin/shoal";
const PLATFORM = `shoal-cache-linux-${process.arch}`;
const TRY_START = `return start().then(() => "started", String);`;

/** A project with the wrapper, and with these programs as the binaries for `gnu` and `musl`. */
function project(binaries: Record<string, string>): string {
  const directory = temporaryDirectory();
  cpSync("node_modules/shoal-cache", join(directory, "node_modules/shoal-cache"), { recursive: true });
  for (const [libc, binary] of Object.entries(binaries)) {
    const folder = join(directory, `node_modules/${PLATFORM}-${libc}`);
    mkdirSync(folder);
    symlinkSync(binary, join(folder, "shoal"));
  }
  return directory;
}

test("the packages have the server's version, the licence, and no script", async () => {
  await using server = await start();
  const manifest = (name: string) => JSON.parse(readFileSync(`node_modules/${name}/package.json`, "utf8"));
  assert.deepEqual(manifest("shoal-cache").optionalDependencies, {
    [`${PLATFORM}-gnu`]: server.version,
    "shoal-cache-win32-x64": server.version,
  });
  assert(!existsSync("node_modules/shoal-cache-win32-x64"));
  for (const name of ["shoal-cache", `${PLATFORM}-gnu`]) {
    assert.equal(manifest(name).version, server.version);
    assert.equal(manifest(name).scripts, undefined);
    for (const file of ["LICENSE", "NOTICE"]) assert(existsSync(`node_modules/${name}/${file}`));
  }
});

test("the command passes on arguments, the exit code and signals", async () => {
  const refused = spawnSync(COMMAND, ["local", "--maxmemroy", "1"], { encoding: "utf8" });
  assert.equal(refused.status, 1);
  assert.match(refused.stderr, /maxmemroy/);
  for (const signal of ["SIGTERM", "SIGINT"] as const) {
    using command = await run(COMMAND, ["local"]);
    command.child.kill(signal);
    assert.deepEqual(await command.exited, [0, null]);
    assert.equal(countRunning([command.result.pid]), 0);
  }
});

test("a missing package is named", async () => {
  using app = await application(TRY_START, { cwd: project({}) });
  assert.match(app.result, new RegExp(`^ShoalError: .*${PLATFORM}-gnu .*SHOAL_BINARY`));
});

test("the musl package serves if the gnu one is missing or cannot run", async () => {
  const musl = resolve(`node_modules/${PLATFORM}-gnu/shoal`);
  for (const cwd of [project({ musl }), project({ musl, gnu: "/bin/false" })]) {
    using app = await application(TRY_START, { cwd });
    assert.equal(app.result, "started");
  }
});

test("a wrong SHOAL_BINARY is named", async () => {
  const errors = {
    "/absent/shoal": /^ShoalError: cannot run \/absent\/shoal: .*ENOENT/,
    "/bin/false": /^ShoalError: \/bin\/false has ended with exit code 1/,
    "/bin/echo": /^ShoalError: \/bin\/echo gave an unexpected answer: local/,
  };
  for (const [SHOAL_BINARY, error] of Object.entries(errors)) {
    using app = await application(TRY_START, { env: { ...process.env, SHOAL_BINARY } });
    assert.match(app.result, error);
  }
});
