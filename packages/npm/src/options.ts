// Turns options into the arguments of `shoal local`, which checks their names and values.

import { resolve } from "node:path";
import { inspect } from "node:util";

type Word = string | number | boolean;

export interface Options {
  /** The size of a cluster. The default is a lone node. */
  nodes?: number;
  /** The path of a configuration file. */
  config?: string;
  /** Any directive, such as `"maxmemory-policy": "allkeys-lru"`. An array gives it several arguments. */
  [directive: string]: Word | readonly Word[] | undefined;
}

export function toArguments(options: Options): string[] {
  if (typeof options !== "object" || options === null || Array.isArray(options)) {
    throw new TypeError(`the options must be an object, not ${inspect(options)}`);
  }
  const { config, ...directives } = options;
  const args = config === undefined ? [] : [toPath("config", config)];
  for (const [name, value] of Object.entries(directives)) {
    if (value === undefined) continue;
    const words = [value].flat();
    // The server would take the name of the next directive for the value.
    if (words.length === 0) throw new TypeError(`${name} needs a value, not []`);
    args.push(`--${name}`, ...words.map((word) => toWord(name, word)));
  }
  return args;
}

/** The result is absolute, so that it cannot be mistaken for a directive. */
export function toPath(name: string, path: unknown): string {
  if (typeof path === "string" && path !== "") return resolve(path);
  throw new TypeError(`${name} must be a path, not ${inspect(path)}`);
}

function toWord(name: string, word: unknown): string {
  if (typeof word === "boolean") return word ? "yes" : "no";
  if (typeof word === "string" || typeof word === "number") return String(word);
  throw new TypeError(`${name} takes strings, numbers or booleans, not ${inspect(word)}`);
}
