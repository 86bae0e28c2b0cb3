// Finds the binary. A release has a package for each platform, and an installation from the sources puts it beside this file.

import { spawnSync } from "node:child_process";
import { existsSync } from "node:fs";
import { join } from "node:path";
import { ShoalError } from "./error";

const FILE = process.platform === "win32" ? "shoal.exe" : "shoal";

export function findBinary(): string {
  if (process.env.SHOAL_BINARY) return process.env.SHOAL_BINARY;
  if (existsSync(join(__dirname, FILE))) return join(__dirname, FILE);
  const name = `shoal-cache-${process.platform}-${process.arch}`;
  const packages = process.platform === "linux" ? [`${name}-gnu`, `${name}-musl`] : [name];
  const [preferred, fallback] = packages.map(binaryOf).filter((path) => path !== undefined);
  if (preferred === undefined) {
    throw new ShoalError(
      `Shoal's binary is missing: install the optional dependency ${packages.join(" or ")}, or set SHOAL_BINARY`,
    );
  }
  // A package cannot state which version of glibc it needs, so only a trial tells.
  return fallback === undefined || canRun(preferred) ? preferred : fallback;
}

function binaryOf(name: string): string | undefined {
  try {
    return require.resolve(`${name}/${FILE}`);
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === "MODULE_NOT_FOUND") return undefined;
    throw error;
  }
}

function canRun(binary: string): boolean {
  return spawnSync(binary, ["--version"], { stdio: "ignore" }).status === 0;
}
