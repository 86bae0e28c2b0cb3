// The conversation with `shoal local`: it answers its start, and then each order, with one line of JSON.
//
// The child ends when its standard input closes, so there is no exit hook. It keeps Node running only while somebody awaits it.
// There are no timers either, as tests often fake them.

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import type { Socket } from "node:net";
import { createInterface } from "node:readline";
import { findBinary } from "./binary";
import { ShoalError } from "./error";

export interface Status {
  url: string;
  socket: string | null;
  pid: number;
  version: string;
  nodes: { url: string; pid: number | null }[];
}

export class Child {
  readonly #process: ChildProcess;
  readonly #input: Socket;
  readonly #output: Socket;
  readonly #lines: AsyncIterator<string>;
  readonly #exited: Promise<unknown>;
  #waiters = 0;
  #closed?: Promise<void>;

  static async start(args: string[]): Promise<[Child, Status]> {
    const binary = findBinary();
    let spawned;
    try {
      // On Windows, Node's exit kills a child that is not detached, before it has saved its data.
      const detached = process.platform === "win32";
      spawned = spawn(binary, ["local", ...args], { stdio: ["pipe", "pipe", "inherit"], windowsHide: true, detached });
      await once(spawned, "spawn");
    } catch (cause) {
      throw new ShoalError(`cannot run ${binary}: ${(cause as Error).message}`, { cause });
    }
    const child = new Child(spawned);
    try {
      return [child, await child.#keepNodeRunning(child.#answer())];
    } catch (error) {
      spawned.kill("SIGKILL");
      await child.#keepNodeRunning(child.#exited);
      throw error;
    }
  }

  private constructor(spawned: ChildProcess) {
    this.#process = spawned;
    this.#input = spawned.stdin as Socket;
    this.#output = spawned.stdout as Socket;
    this.#lines = createInterface({ input: this.#output })[Symbol.asyncIterator]();
    this.#exited = new Promise((resolve) => spawned.once("exit", resolve));
    // A write fails only if the child has ended, and the missing answer reports that.
    this.#input.on("error", () => {});
    this.#input.unref();
  }

  /** Calls may overlap: the answers come in order. */
  async ask(order: string): Promise<Status> {
    if (this.#closed) throw new ShoalError("the server is closed");
    this.#input.write(`${order}\n`);
    return this.#keepNodeRunning(this.#answer());
  }

  close(): Promise<void> {
    return (this.#closed ??= this.#keepNodeRunning(this.#quit()));
  }

  async #quit(): Promise<void> {
    this.#input.end("quit\n");
    // A test may have paused it, to see how a client copes with silence.
    if (process.platform !== "win32") this.#process.kill("SIGCONT");
    await this.#exited;
    // Death by a signal is no error here, as tests kill servers on purpose. Otherwise the last line says what has failed.
    if (this.#process.exitCode) await this.#answer();
  }

  async #answer(): Promise<Status> {
    const line = await this.#lines.next();
    const binary = this.#process.spawnfile;
    if (line.done) {
      await this.#exited;
      const { signalCode, exitCode } = this.#process;
      throw new ShoalError(`${binary} has ended with ${signalCode ?? `exit code ${exitCode}`}`);
    }
    const answer = parse(line.value);
    if (answer?.error) throw new ShoalError(answer.error);
    if (!answer?.nodes) throw new ShoalError(`${binary} gave an unexpected answer: ${line.value}`);
    return answer;
  }

  async #keepNodeRunning<T>(work: Promise<T>): Promise<T> {
    const handles = this.#output.destroyed ? [this.#process] : [this.#process, this.#output];
    this.#waiters++;
    for (const handle of handles) handle.ref();
    try {
      return await work;
    } finally {
      if (--this.#waiters === 0) for (const handle of handles) handle.unref();
    }
  }
}

function parse(line: string): (Status & { error?: string }) | null {
  try {
    return JSON.parse(line);
  } catch {
    return null;
  }
}
