#!/usr/bin/env node
// The `shoal` command. Node's `process.execve` is experimental, so Node stays, and passes on signals and the exit code.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { constants } from "node:os";
import { isatty } from "node:tty";
import { findBinary } from "./binary";

async function main(): Promise<void> {
  const child = spawn(findBinary(), process.argv.slice(2), { stdio: "inherit" });
  process.on("SIGTERM", () => child.kill("SIGTERM"));
  process.on("SIGHUP", () => child.kill("SIGHUP"));
  process.on("SIGINT", () => {
    // A terminal sends Ctrl-C to the child too, and a second signal would cut its shutdown short.
    if (![0, 1, 2].some(isatty)) child.kill("SIGINT");
  });
  const [code, signal] = (await once(child, "exit")) as [number | null, NodeJS.Signals];
  process.exitCode = code ?? 128 + constants.signals[signal];
}

main().catch((error: Error) => {
  console.error(`shoal: ${error.message}`);
  process.exitCode = 1;
});
