// Attributes each subprocess to the job whose code has started it.

import { AsyncLocalStorage } from "node:async_hooks";
import type { ChildProcess } from "node:child_process";
import { subscribe } from "node:diagnostics_channel";
import { backoff, randomId, sleep } from "../async.js";
import type { Owner, Subprocesses } from "./platform.js";
import { hasVariable, ProcessTree, signalProcess } from "./process-tree.js";

class Children implements Subprocesses {
  /** The direct children that have not exited. */
  readonly #children = new Set<ChildProcess>();
  /** On Linux, this environment variable finds the descendants of a child that has already exited. */
  readonly #marker = `RESTANTE_ATTEMPT_ID=${randomId()}`;
  readonly #tree = new ProcessTree((it) => this.#pids().includes(it.pid) || hasVariable(it, this.#marker));

  add(child: ChildProcess): void {
    this.#children.add(child);
    child.once("exit", () => this.#children.delete(child));
    // Node announces a child just before it calls this undocumented method. Without it, only the marker is missing.
    const internal = child as ChildProcess & { spawn?(options: { envPairs?: string[] }): unknown };
    const { spawn } = internal;
    if (!spawn) return;
    internal.spawn = (options) => {
      options?.envPairs?.push(this.#marker);
      return spawn.call(child, options);
    };
  }

  refresh(): Set<number> {
    return new Set([...this.#pids(), ...this.#tree.refresh()]);
  }

  async terminate(): Promise<void> {
    for (const pid of this.refresh()) signalProcess(pid, "SIGTERM");
    for (let polls = 0; this.refresh().size > 0; polls++) await sleep(backoff(polls, 250));
  }

  kill(): void {
    for (const pid of this.refresh()) signalProcess(pid, "SIGKILL");
  }

  /** A child that could not be started has no pid. */
  #pids(): number[] {
    return [...this.#children].flatMap((child) => child.pid ?? []);
  }
}

let storage: AsyncLocalStorage<Owner> | undefined;

export function owner(): Owner | undefined {
  return storage?.getStore();
}

export function runAs<T>(owner: Owner, code: () => T): T {
  if (!storage) {
    storage = new AsyncLocalStorage();
    subscribe("child_process", (message) => adopt((message as { process: ChildProcess }).process));
  }
  return storage.run(owner, code);
}

function adopt(child: ChildProcess): void {
  const job = owner();
  if (!job) return;
  job.subprocesses ??= new Children();
  (job.subprocesses as Children).add(child);
}
