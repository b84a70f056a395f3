// The application's functions that run around tasks, enqueues and workers.

import { show } from "../arguments.js";
import { ignore } from "../async.js";
import { invalid } from "../errors.js";
import type { Job } from "../worker/job.js";
import { describe } from "../worker/verdicts.js";
import { scoped } from "./keys.js";

/** One attempt of a task, as hooks see it. All hooks of an attempt get the same object. */
export interface TaskRun {
  /** The task's name. */
  readonly name: string;
  readonly job: Job;
  readonly signal: AbortSignal;
  /** The validated arguments, or `undefined` if the payload is malformed. */
  readonly input: unknown;
  /** How the attempt has ended, once it has. A timeout is `failed`; other aborts of the signal are `interrupted`. */
  readonly outcome?: "succeeded" | "failed" | "postponed" | "declined" | "interrupted";
  /** What the handler has returned. */
  readonly result?: unknown;
  /** What the handler or a hook has thrown, or the reason of the signal. */
  readonly error?: unknown;
  /** After a failure: whether the job has an attempt left. It is `undefined` if the queue's limit cannot be read. */
  readonly willRetry?: boolean | undefined;
}

export type TaskHook = (run: TaskRun) => unknown;
/** It must call `next` once, which runs the task and settles with its result or its error. */
export type AroundHook = (run: TaskRun, next: () => Promise<unknown>) => unknown;
/**
 * It may change `headers`, and must be synchronous so that jobs keep their order. These headers do not distinguish calls
 * that share a unique or an idempotency key; a {@link ScopeHook} does.
 */
export type EnqueueHook = (
  call: { name: string; queue: string; input: unknown; idempotencyKey: string | undefined },
  headers: Record<string, string>,
) => void;
/** Returns the caller's scope for keys, such as its tenant, or `undefined` or `null` for none. It must be synchronous. */
export type ScopeHook = () => string | undefined | null;

interface Signatures {
  beforeTask: TaskHook;
  aroundTask: AroundHook;
  afterTask: TaskHook;
  onFailure: TaskHook;
  beforeEnqueue: EnqueueHook;
  keyScope: ScopeHook;
  onProcessStart: () => unknown;
  onProcessStop: () => unknown;
}

const PARAMETERS: Record<keyof Signatures, string[]> = {
  beforeTask: ["run"],
  aroundTask: ["run", "next"],
  afterTask: ["run"],
  onFailure: ["run"],
  beforeEnqueue: ["call", "headers"],
  keyScope: [],
  onProcessStart: [],
  onProcessStop: [],
};

const KEY_CHARACTERS_MAX = 255;

const nameOf = (kind: string, { name }: { name: string }) => `the ${kind} hook${name ? ` ${show(name)}` : ""}`;

export class Hooks {
  /** Whether any hook takes a {@link TaskRun}. */
  watchesRuns = false;
  readonly #hooks: { [Kind in keyof Signatures]: Signatures[Kind][] } = {
    beforeTask: [],
    aroundTask: [],
    afterTask: [],
    onFailure: [],
    beforeEnqueue: [],
    keyScope: [],
    onProcessStart: [],
    onProcessStop: [],
  };

  constructor(private readonly warn: (message: string) => void) {}

  add<Kind extends keyof Signatures>(kind: Kind, hook: Signatures[Kind]): void {
    if (typeof hook !== "function") throw invalid(`the ${kind} hook must be a function, but is ${show(hook)}`);
    const parameters = PARAMETERS[kind];
    if (hook.length > parameters.length || (kind === "aroundTask" && hook.length === 1)) {
      throw invalid(`${nameOf(kind, hook)} must take (${parameters.join(", ")})`);
    }
    const type = hook.constructor.name;
    if (type.includes("Generator")) throw invalid(`${nameOf(kind, hook)} must not be a generator`);
    const isSynchronous = kind === "beforeEnqueue" || kind === "keyScope";
    if (isSynchronous && type === "AsyncFunction") throw invalid(`${nameOf(kind, hook)} must not be async`);
    if (kind === "keyScope" && this.#hooks.keyScope.length > 0) {
      throw invalid("there is already a keyScope hook; combine the scopes in one function");
    }
    this.watchesRuns ||= parameters[0] === "run";
    this.#hooks[kind].push(hook);
  }

  beforeEnqueue(...args: Parameters<EnqueueHook>): void {
    for (const hook of this.#hooks.beforeEnqueue) hook(...args);
  }

  /** Returns the caller's scope for keys. */
  scope(): string | undefined {
    const [hook] = this.#hooks.keyScope;
    const scope = hook?.() ?? undefined;
    if (!hook || scope === undefined || (typeof scope === "string" && /^\P{Cs}+$/u.test(scope))) return scope;
    throw invalid(`${nameOf("keyScope", hook)} must return a non-empty string or undefined, not ${show(scope)}`);
  }

  /** Returns `options` with their idempotency key in the caller's scope. The send rejects a key that is not valid. */
  withScopedKey<T extends { idempotencyKey?: string | undefined }>(options: T): T {
    const key = options?.idempotencyKey;
    const scope = typeof key === "string" && key ? this.scope() : undefined;
    if (scope === undefined) return options;
    const idempotencyKey = scoped(scope, key as string);
    if (idempotencyKey.length <= KEY_CHARACTERS_MAX) return { ...options, idempotencyKey };
    const size = `${idempotencyKey.length} characters with its scope ${show(scope)}`;
    throw invalid(`the idempotencyKey has ${size}, and the limit is ${KEY_CHARACTERS_MAX}; shorten one of them`);
  }

  async start(): Promise<void> {
    for (const hook of this.#hooks.onProcessStart) {
      try {
        await hook();
      } catch (error) {
        throw invalid(`${nameOf("onProcessStart", hook)} has failed: ${describe(error)}`, error);
      }
    }
  }

  async stop(): Promise<void> {
    for (const hook of [...this.#hooks.onProcessStop].reverse()) await this.#call(nameOf("onProcessStop", hook), hook);
  }

  /** Calls `handler` inside the `aroundTask` hooks from `index` on, and after the `beforeTask` hooks. */
  async wrap(run: TaskRun, handler: () => unknown, index = 0): Promise<unknown> {
    const hook = this.#hooks.aroundTask[index];
    if (!hook) {
      for (const before of this.#hooks.beforeTask) await before(run);
      return handler();
    }
    let inner: Promise<unknown> | undefined;
    const begin = (promise: Promise<unknown>) => {
      promise.catch(ignore);
      return promise;
    };
    try {
      await hook(run, () => (inner ??= begin(this.wrap(run, handler, index + 1))));
    } finally {
      // A hook can neither ack a job that has not run, nor end the lease of one that still runs.
      inner ??= Promise.reject(new Error(`${nameOf("aroundTask", hook)} has ended without calling next()`));
      await inner.catch(ignore);
    }
    return inner;
  }

  /** Calls hooks whose errors must not change the outcome. */
  async notify(kind: "afterTask" | "onFailure", run: TaskRun): Promise<void> {
    for (const hook of this.#hooks[kind]) {
      await this.#call(`${nameOf(kind, hook)} of job ${run.job.id} (task ${show(run.name)})`, () => hook(run));
    }
  }

  async #call(name: string, hook: () => unknown): Promise<void> {
    try {
      await hook();
    } catch (error) {
      this.warn(`${name} has failed: ${describe(error)}`);
    }
  }
}
