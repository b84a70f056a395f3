// Turns a job into a call of its task.

import { show } from "../arguments.js";
import { onAbort } from "../async.js";
import type { Client } from "../client.js";
import { InvalidArgumentError, messageOf } from "../errors.js";
import { Flow } from "../flows/flow.js";
import { FlowHandle } from "../flows/handle.js";
import { readArguments, type StepPayload } from "../flows/input.js";
import { continuation } from "../flows/results.js";
import { checkUtf8, toJson } from "../payload.js";
import { DECLARATION } from "../transport/declared-queues.js";
import type { Job, JobContext, Run } from "../worker/job.js";
import type { JobPolicy } from "../worker/policy.js";
import { ACK, checkResultSize, DeadLetter, Decline, isFailure, type Settlement } from "../worker/verdicts.js";
import type { Hooks, TaskRun } from "./hooks.js";
import { ignoresKey, type Schema, validate } from "./schema.js";
import type { UniquenessOptions } from "./uniqueness.js";

/** How long a queue's limit on attempts is cached, in milliseconds. */
const LIMIT_CACHE_MS = 10_000;
/** How many of the arguments that schemas have removed are remembered and reported. */
const DROPPED_ARGUMENTS_MAX = 1000;

export interface TaskOptions<Input = never> extends JobPolicy, UniquenessOptions<Input> {
  /** Default: `default`. */
  queue?: string | undefined;
  /**
   * Workers decline its jobs in any other queue, so the permission to send to one of those does not reach it. Default:
   * that of `Tasks`. If neither is set, workers run such jobs and warn once.
   */
  ownQueueOnly?: boolean | undefined;
  /** Its handler may return the handle of a flow. A step that follows it then waits for that flow too. */
  returnsFlow?: boolean | undefined;
}

/** The second argument of a task's handler. */
export interface TaskContext extends JobContext {
  readonly job: Job;
}

/** Runs one job of a task. It fails, postpones or dead-letters the job by throwing, as a queue's handler does. */
export type TaskHandler<Input, Result> = (input: Input, context: TaskContext) => Result | Promise<Result>;

export interface Implementation extends TaskOptions {
  name: string;
  queue: string;
  handler: TaskHandler<never, unknown>;
  input?: Schema | undefined;
}

type Attempt = { -readonly [K in keyof TaskRun]: TaskRun[K] };

class Context implements TaskContext {
  readonly #context: JobContext;

  constructor(
    readonly job: Job,
    context: JobContext,
  ) {
    this.#context = context;
  }

  get signal(): AbortSignal {
    return this.#context.signal;
  }
}

export class Runner {
  readonly #limits = new Map<string, { until: number; limit: Promise<number | undefined> }>();
  /** The warnings that `#find` has given. */
  readonly #otherQueues = new Set<string>();
  readonly #droppedArguments = new Set<string>();

  constructor(
    private readonly client: Client,
    private readonly tasks: Map<string, Implementation>,
    private readonly hooks: Hooks,
  ) {}

  /** Returns what the task returns. It is not `async`, because each promise adds to the cost of a quick job. */
  run(job: Job, run: Run): unknown {
    const name = job.headers.task;
    if (name === undefined) return this.#runDefault(job, run);
    let input: unknown;
    try {
      // No worker can run a malformed job, so this comes before any decline.
      input = parseArguments(name, job);
    } catch (error) {
      return this.#fail(name, job, run, error);
    }
    const task = this.#find(name, job);
    if (!Array.isArray(input)) return this.#start(task, job, run, input);
    return readArguments(input as StepPayload, job, run).then(
      (all) => this.#start(task, job, run, all),
      (error) => this.#fail(name, job, run, error),
    );
  }

  /** Calls the default task of the queue for a message that names no task. */
  #runDefault(job: Job, run: Run): unknown {
    const name = job.headers["default-task"];
    if (name === undefined) throw new DeadLetter("the message has no task header, and its queue has no defaultTask");
    return this.#start(this.#find(name, job), job, run, { payload: job.text(), topic: job.topic });
  }

  #start(task: Implementation, job: Job, run: Run, input: unknown): unknown {
    return task.input ? this.#validateAndCall(task, task.input, job, run, input) : this.#call(task, job, run, input);
  }

  async #validateAndCall(task: Implementation, schema: Schema, job: Job, run: Run, given: unknown): Promise<unknown> {
    let input: unknown;
    try {
      input = await validate(task.name, schema, given);
    } catch (error) {
      if (error instanceof InvalidArgumentError) throw new Decline(error.message);
      return this.#fail(task.name, job, run, error);
    }
    // A default task need not use the topic that it gets with each payload.
    if (job.headers.task !== undefined && isObject(input)) {
      const dropped = Object.keys(given as object).filter((key) => !(key in (input as object)));
      for (const key of dropped) void this.#warnIfIgnored(task.name, schema, given as object, key);
    }
    return this.#call(task, job, run, input);
  }

  /** Warns once of an argument that a schema removes. During a deploy, it may be one that only newer code knows. */
  async #warnIfIgnored(task: string, schema: Schema, given: object, key: string): Promise<void> {
    const subject = `task ${show(task)} runs without the argument ${show(key)}`;
    if (this.#droppedArguments.has(subject) || this.#droppedArguments.size >= DROPPED_ARGUMENTS_MAX) return;
    this.#droppedArguments.add(subject);
    if (!(await ignoresKey(schema, given, key))) return;
    const advice = "make the schema strict to leave such jobs to a worker that knows the argument";
    this.client.context.transport.warn(`${subject}, which its schema removes; ${advice}`);
  }

  #call({ name, handler }: Implementation, job: Job, run: Run, input: unknown): unknown {
    const context = new Context(job, run);
    if (!this.hooks.watchesRuns) return handler(input as never, context);
    const attempt = { name, job, input, signal: run.signal };
    return this.#observe(attempt, run, () => this.hooks.wrap(attempt, () => handler(input as never, context)));
  }

  /** Throws the error of a job whose task was not called, after telling the hooks. */
  #fail(name: string, job: Job, run: Run, error: unknown): Promise<void> {
    return this.#observe({ name, job, input: undefined, signal: run.signal }, run, () => Promise.reject(error));
  }

  #find(name: string, job: Job): Implementation {
    const task = this.tasks.get(name);
    if (!task) throw new Decline(`unknown task ${show(name)}: this worker does not define it`);
    if (job.queue === task.queue || task.ownQueueOnly === false) return task;
    if (task.ownQueueOnly) throw new Decline(`task ${show(name)} runs only in its own queue ${show(task.queue)}`);
    const subject = `task ${show(name)} of queue ${show(task.queue)} runs from queue ${show(job.queue)}`;
    if (!this.#otherQueues.has(subject)) {
      this.#otherQueues.add(subject);
      const advice = "set ownQueueOnly to true to decline such jobs, or to false to allow them";
      this.client.context.transport.warn(`${subject}, so everyone who may send there can run it; ${advice}`);
    }
    return task;
  }

  /** Calls `execute`, records the verdict in `run`, and tells the hooks how it has ended. */
  async #observe(attempt: Attempt, run: Run, execute: () => Promise<unknown>): Promise<void> {
    let concluded: Promise<void> | undefined;
    // A handler that has timed out may never end, so its failure is reported at once.
    const forget = onAbort(attempt.signal, () => {
      concluded = this.#conclude(attempt, run, run.isSettled ? ACK : (run.outcome ?? ACK), run.interruption);
    });
    try {
      attempt.result = await execute().finally(forget);
      run.verdict = complete(attempt.result, run);
      attempt.outcome ??= "succeeded";
    } catch (error) {
      run.verdict = run.failure(error);
      concluded ??= this.#conclude(attempt, run, run.verdict, error);
      throw error;
    } finally {
      // A hook may block the event loop until the supervisor kills the process.
      run.source.supervision?.changed(run);
      await concluded;
      await this.hooks.notify("afterTask", attempt);
    }
  }

  async #conclude(attempt: Attempt, run: Run, settlement: Settlement, error: unknown): Promise<void> {
    attempt.error = error;
    if (!isFailure(settlement)) {
      attempt.outcome = run.interruption ? "interrupted" : settlement.action === "decline" ? "declined" : "postponed";
      return;
    }
    attempt.outcome = "failed";
    const isLast = settlement.action === "dead_letter" || attempt.job.startsOnce;
    const limit = isLast ? 0 : (settlement.max_attempts ?? (await this.#limitOf(attempt.job.queue)));
    attempt.willRetry = limit === undefined ? undefined : attempt.job.attempt < limit;
    await this.hooks.notify("onFailure", attempt);
  }

  /** Reads a queue's limit on attempts, which an operator may have changed. */
  #limitOf(queue: string): Promise<number | undefined> {
    const cached = this.#limits.get(queue);
    if (cached && performance.now() < cached.until) return cached.limit;
    const signal = AbortSignal.timeout(this.client.context.transport.settings.connectTimeoutMs);
    const info = this.client.queue(queue).info({ signal });
    const limit = info.then(
      ({ settings }) => settings.maxAttempts ?? Number.POSITIVE_INFINITY,
      () => cached?.limit,
    );
    this.#limits.set(queue, { until: performance.now() + LIMIT_CACHE_MS, limit });
    return limit;
  }
}

/** Acks with a task's result. One that cannot be stored is not retried, which would repeat its effects in vain. */
export function complete(result: unknown, { lease, policy }: Run): Settlement {
  if (result === undefined || result === null) return ACK;
  const what = `the result of task ${show(lease.message.headers.task ?? lease.message.headers["default-task"])}`;
  if (result instanceof FlowHandle) {
    if ((policy as TaskOptions).returnsFlow) return { action: "ack", result: continuation(result.job) };
    throw new DeadLetter(`${what} is the handle of a flow; give the task returnsFlow: true, or return the flow's id`);
  }
  if (result instanceof Flow) throw new DeadLetter(`${what} is a flow that was not sent; return tasks.enqueue(flow)`);
  if (typeof result === "object" && DECLARATION in result) {
    throw new DeadLetter(`${what} is a prepared job; send it with job.ackAndSend([...]) instead of returning it`);
  }
  try {
    const text = toJson(what, result);
    checkResultSize(what, text);
    return { action: "ack", result: text };
  } catch (error) {
    throw new DeadLetter(messageOf(error), { cause: error });
  }
}

const isObject = (value: unknown): boolean => typeof value === "object" && value !== null && !Array.isArray(value);

/** Returns the arguments, or a {@link StepPayload}. */
function parseArguments(task: string, job: Job): unknown {
  let input: unknown;
  try {
    const text = job.text();
    // Bytes that are not UTF-8 must not pass as replacement characters.
    if (text.includes("\ufffd")) checkUtf8(job.bytes());
    input = JSON.parse(text || "{}");
  } catch (error) {
    throw new DeadLetter(`the payload of task ${show(task)} is not JSON: ${messageOf(error)}`);
  }
  if (isObject(input)) return input;
  if (Array.isArray(input) && input.length === 2 && input.every(isObject) && "input" in input[1]) return input;
  throw new DeadLetter(`the payload of task ${show(task)} is not a JSON object`);
}
