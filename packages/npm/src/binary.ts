// Finds the binary, which comes in a package of its own for each platform.

import { spawnSync } from "node:child_process";
import { ShoalError } from "./error";

export function findBinary(): string {
  if (process.env.SHOAL_BINARY) return process.env.SHOAL_BINARY;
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
    return require.resolve(`${name}/${process.platform === "win32" ? "shoal.exe" : "shoal"}`);
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === "MODULE_NOT_FOUND") return undefined;
    throw error;
  }
}

function canRun(binary: string): boolean {
  return spawnSync(binary, ["--version"], { stdio: "ignore" }).status === 0;
}
