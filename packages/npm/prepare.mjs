// Makes the package usable where it lies, when npm installs it from a clone or a git URL. A release is packed by ./build instead.
//
// It compiles src/ into lib/, and puts the server there: the one that SHOAL_BINARY names, or else one that cargo builds.

import { spawnSync } from "node:child_process";
import { chmodSync, copyFileSync, cpSync, mkdtempDisposableSync, rmSync, statSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import process from "node:process";

const here = import.meta.dirname;
const lib = join(here, "lib");

try {
  const binary = process.env.SHOAL_BINARY || compileServer();
  if (!statSync(binary, { throwIfNoEntry: false })?.isFile()) {
    throw new Error(`SHOAL_BINARY must be the absolute path of a file, not ${binary}`);
  }
  compileWrapper();
  const copy = join(lib, process.platform === "win32" ? "shoal.exe" : "shoal");
  // A server that runs from the old copy would keep it from being overwritten.
  rmSync(copy, { force: true });
  copyFileSync(binary, copy);
  for (const program of [copy, join(lib, "command.js")]) chmodSync(program, 0o755);
} catch (error) {
  process.stderr.write(`shoal-cache: ${error instanceof Error ? error.message : String(error)}\n`);
  process.exitCode = 1;
}

/** @returns {string} The path of the server. */
function compileServer() {
  if (spawnSync("cargo", ["--version"]).error) {
    throw new Error(
      "cargo is missing. Install Rust from https://rustup.rs and a C compiler, or set SHOAL_BINARY to the path of a ready binary",
    );
  }
  // Cargo says where the program is, which its settings may change.
  const build = "build --release --locked --bin shoal --message-format json-render-diagnostics";
  const messages = run("cargo", build.split(" "), join(here, "../..")).trim().split("\n");
  return messages.map((line) => JSON.parse(line).executable).find(Boolean);
}

/** npm installs no development tools for a folder that it links, so this fetches the pinned ones itself. */
function compileWrapper() {
  const npm = process.env.npm_execpath;
  if (!npm) throw new Error("this script is for npm to run");
  using directory = mkdtempDisposableSync(join(tmpdir(), "shoal-cache-"));
  const work = directory.path;
  cpSync(join(here, "tools"), work, { recursive: true });
  for (const name of ["src", "tsconfig.json"]) cpSync(join(here, name), join(work, name), { recursive: true });
  // The options of the outer npm, such as --global, reach this one too.
  const local = ["--ignore-scripts", "--include=dev", "--no-global", "--no-audit", "--prefix", work];
  run(process.execPath, [npm, "ci", ...local], work);
  run(process.execPath, ["node_modules/@typescript/native/bin/tsc", "--outDir", lib], work);
}

/**
 * @param {string} program
 * @param {string[]} args
 * @param {string} cwd
 * @returns {string} Its standard output.
 */
function run(program, args, cwd) {
  const { status, stdout } = spawnSync(program, args, {
    cwd,
    encoding: "utf8",
    maxBuffer: Infinity,
    stdio: ["ignore", "pipe", "inherit"],
  });
  if (status !== 0) throw new Error(`\`${[program, ...args].join(" ")}\` has failed, for the reason above`);
  return stdout;
}
