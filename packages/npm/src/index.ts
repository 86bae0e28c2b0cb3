/// <reference lib="esnext.disposable" preserve="true" />

import { inspect } from "node:util";
import { Child } from "./child";
import { ShoalError } from "./error";
import { type Options, toArguments, toPath } from "./options";

export { type Options, ShoalError };

export interface SharedServer extends AsyncDisposable {
  /** For any Redis client, with the password. In a cluster, it is that of the first node. */
  readonly url: string;
  /** The path of the Unix socket, if the directive `unixsocket` is given. */
  readonly socket: string | null;
  /** The process id that the server had at first. In a cluster, it is that of the members' parent. */
  readonly pid: number;
  readonly version: string;
  /** Ends a private server, or leaves a shared one. Rejects if the server has failed, such as in saving its data. */
  close(): Promise<void>;
}

export interface Server extends SharedServer {
  readonly nodes: readonly Member[];
  /** Moves the clock of a lone node forward. */
  advance(milliseconds: number): Promise<void>;
}

/** A node. Its methods need a cluster. */
export interface Member {
  readonly url: string;
  /** `null` after `kill` or `stop`. For a silent node, send it SIGSTOP. */
  readonly pid: number | null;
  /** Ends it at once, as a crash would. */
  kill(): Promise<void>;
  /** Ends it after it has handed over its keys. */
  stop(): Promise<void>;
  /** Starts it again at the same URL, and resolves when the cluster is whole. */
  start(): Promise<void>;
}

/** Starts a private server or cluster. It ends with this process, and does not keep that from exiting. */
export async function start(options: Options = {}): Promise<Server> {
  return launch(toArguments(options));
}

/** Joins the one server of `directory`, and starts it if need be. It ends ten seconds after the last process has left it. */
export async function shared(directory: string, options: Options = {}): Promise<SharedServer> {
  return launch(["--shared", toPath("the directory", directory), ...toArguments(options)]);
}

async function launch(args: string[]): Promise<Server> {
  const [child, status] = await Child.start(args);
  const nodes = status.nodes.map((node, index) => ({
    ...node,
    kill: () => ask(`kill ${index}`),
    stop: () => ask(`stop ${index}`),
    start: () => ask(`start ${index}`),
  }));

  async function ask(order: string): Promise<void> {
    const answer = await child.ask(order);
    for (const [index, node] of nodes.entries()) node.pid = answer.nodes[index].pid;
  }

  async function advance(milliseconds: number): Promise<void> {
    if (!Number.isSafeInteger(milliseconds) || milliseconds < 0) {
      throw new RangeError(`advance takes whole milliseconds, 0 or more, not ${inspect(milliseconds)}`);
    }
    await ask(`advance ${milliseconds}`);
  }

  const close = () => child.close();
  return { ...status, nodes, advance, close, [Symbol.asyncDispose]: close };
}
