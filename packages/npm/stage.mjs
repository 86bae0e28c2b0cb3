// stage.mjs DIR TARGET=BINARY...: makes a folder in DIR for each package, with all but the compiled code. ./build runs this.

import { chmodSync, copyFileSync, mkdirSync, readFileSync, statSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import process from "node:process";

const PLATFORMS = new Map([
  ["x86_64-unknown-linux-gnu", "linux-x64-gnu"],
  ["aarch64-unknown-linux-gnu", "linux-arm64-gnu"],
  ["x86_64-unknown-linux-musl", "linux-x64-musl"],
  ["aarch64-unknown-linux-musl", "linux-arm64-musl"],
  ["x86_64-apple-darwin", "darwin-x64"],
  ["aarch64-apple-darwin", "darwin-arm64"],
  ["x86_64-pc-windows-gnu", "win32-x64"],
]);

const here = import.meta.dirname;
const top = join(here, "../..");
const [staged, ...pairs] = process.argv.slice(2);
const main = JSON.parse(readFileSync(join(here, "package.json"), "utf8"));
// These are for an installation from the sources.
delete main.scripts;
delete main.files;
const [, version] =
  /^version = "(.+)"/m.exec(readFileSync(join(top, "Cargo.toml"), "utf8")) ?? fail("Cargo.toml has no version");
for (const manifest of [join(here, "package.json"), join(top, "package.json")]) {
  if (JSON.parse(readFileSync(manifest, "utf8")).version !== version) fail(`${manifest} is not at version ${version}`);
}

/** @type {Record<string, string>} */
const optionalDependencies = {};
for (const pair of pairs) {
  const [, target, binary] = /^(.+?)=(.+)$/.exec(pair) ?? fail(`'${pair}' is not TARGET=BINARY`);
  const platform = PLATFORMS.get(target) ?? fail(`${target} is none of ${[...PLATFORMS.keys()].join(", ")}`);
  if (!statSync(binary, { throwIfNoEntry: false })?.isFile()) fail(`there is no file '${binary}'`);
  const name = `${main.name}-${platform}`;
  if (name in optionalDependencies) fail(`${target} is given twice`);
  optionalDependencies[name] = version;

  const [os, cpu, libc] = platform.split("-");
  const folder = stage(name, {
    description: `The binary of ${main.name} for ${target}`,
    license: main.license,
    os: [os],
    cpu: [cpu],
    // The musl binary is static. It names no libc, as it also serves systems whose glibc is too old for the other.
    libc: libc === "gnu" ? ["glibc"] : undefined,
    // Yarn would otherwise leave the binary in a zip file.
    preferUnplugged: true,
  });
  const copy = join(folder, os === "win32" ? "shoal.exe" : "shoal");
  copyFileSync(binary, copy);
  chmodSync(copy, 0o755);
  copyFileSync(join(top, "LICENSE.dependencies"), join(folder, "LICENSE.dependencies"));
}
copyFileSync(join(here, "README.md"), join(stage(main.name, { ...main, optionalDependencies }), "README.md"));

/**
 * @param {string} name
 * @param {object} fields The rest of its package.json.
 * @returns {string} The package's folder.
 */
function stage(name, fields) {
  const folder = join(staged, name);
  mkdirSync(folder, { recursive: true });
  writeFileSync(join(folder, "package.json"), `${JSON.stringify({ name, version, ...fields }, null, 2)}\n`);
  for (const file of ["LICENSE", "NOTICE"]) copyFileSync(join(top, file), join(folder, file));
  return folder;
}

/**
 * @param {string} why
 * @returns {never}
 */
function fail(why) {
  process.stderr.write(`npm/build: ${why}\n`);
  process.exit(2);
}
