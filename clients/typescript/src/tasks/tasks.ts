import { type CallOptions, checkInteger, checkName, checkOptions, show } from "../arguments.js";
import { abortable, ignore } from "../async.js";
import type { Client } from "../client.js";
import {
  InvalidArgumentError,
  invalid,
  messageOf,
  OutcomeUnknownError,
  PermissionDeniedError,
  UnavailableError,
} from "../errors.js";
import { toJson } from "../payload.js";
import { encodeSettings, type QueueSettings } from "../queue.js";
import { encodeSchedule, type ScheduleDefinition, type ScheduleOptions } from "../schedule.js";
import type { Handler, Job, JobContext } from "../worker/job.js";
import { checkResultSize, DeadLetter } from "../worker/verdicts.js";
import { Worker, type WorkerOptions } from "../worker/worker.js";
import { type Schema, validate } from "./schema.js";
import { type Declaration, Task } from "./task.js";

/** Every language declares a task's queue with this, so that their declarations do not undo each other. */
const RESULT_TTL_MS = 3_600_000;

const strictDecoder = new TextDecoder("utf-8", { fatal: true });

export interface TasksOptions {
  /** The settings to declare each queue with. Results are kept for an hour unless `resultTtlMs` is given, or `null`. */
  queues?: Record<string, QueueSettings> | undefined;
}

export interface TaskOptions {
  /** Default: `default`. */
  queue?: string | undefined;
  /** Replaces the worker's `jobTimeoutMs` for this task. */
  timeoutMs?: number | undefined;
}

export interface TaskWorkerOptions extends WorkerOptions {
  /** The queues to serve. Default: those of all tasks that have a handler. */
  queues?: readonly string[] | undefined;
}

/** The second argument of a task's handler. */
export interface TaskContext extends JobContext {
  readonly job: Job;
}

/** Runs one job of a task. It fails, postpones or dead-letters the job by throwing, as a {@link Handler} does. */
export type TaskHandler<Input, Result> = (input: Input, context: TaskContext) => Result | Promise<Result>;

interface Implementation {
  queue: string;
  handler: TaskHandler<never, unknown>;
  schema: Schema | undefined;
  timeoutMs: number | undefined;
}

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

/**
 * The tasks of an application: a thin layer over queues, in a format that all of Restante's clients share.
 *
 * ```ts
 * const tasks = new Tasks(client);
 * const add = tasks.task("add", ({ a, b }: { a: number; b: number }) => a + b);
 * const job = await add.enqueue({ a: 1, b: 2 });
 * await job.result(); // 3, once a process has called `tasks.worker().run()`
 * ```
 */
export class Tasks {
  readonly #client: Client;
  readonly #settings: Map<string, QueueSettings>;
  readonly #names = new Set<string>();
  readonly #implementations = new Map<string, Implementation>();
  readonly #declarations = new Map<string, Declaration>();
  readonly #schedules = new Map<string, { queue: string; put(signal: AbortSignal | undefined): Promise<void> }>();

  constructor(client: Client, options: TasksOptions = {}) {
    if (!client?.context) throw invalid(`Tasks needs the client that connect() returns, but got ${show(client)}`);
    checkOptions("Tasks", options, ["queues"]);
    this.#client = client;
    this.#settings = new Map(Object.entries(options.queues ?? {}));
    for (const settings of this.#settings.values()) encodeSettings(settings);
  }

  /** Defines a task whose arguments are validated by `input`, both when it is enqueued and before it runs. */
  task<Input, Parsed, Result>(
    name: string,
    handler: TaskHandler<NoInfer<Parsed>, Result>,
    options: TaskOptions & { input: Schema<Input, Parsed> },
  ): Task<Input, Result>;
  /** Defines a task. Its handler takes one object of arguments, and may return any JSON value. */
  task<Input extends object = Record<string, never>, Result = unknown>(
    name: string,
    handler: TaskHandler<Input, Result>,
    options?: TaskOptions,
  ): Task<Input, Result>;
  task(name: string, handler: TaskHandler<never, unknown>, options: TaskOptions & { input?: Schema } = {}): Task {
    checkOptions("a task", options, ["queue", "input", "timeoutMs"]);
    const { timeoutMs, ...rest } = options;
    checkInteger("timeoutMs", timeoutMs, 1);
    if (typeof handler !== "function") throw invalid(`the handler of task ${show(name)} must be a function`);
    const task = this.declare(name, rest as { input?: Schema<Record<string, unknown>> });
    this.#implementations.set(name, { queue: task.queue, handler, schema: options.input, timeoutMs });
    return task;
  }

  /** Declares a task that another program implements, in any language, so that this one can enqueue it. */
  declare<Input = Record<string, unknown>, Result = unknown>(
    name: string,
    options: { queue?: string | undefined; input?: Schema<Input, unknown> | undefined } = {},
  ): Task<Input, Result> {
    checkOptions("a task", options, ["queue", "input"]);
    const { queue = "default", input } = options;
    if (this.#names.has(checkName("task", name))) throw invalid(`there is already a task ${show(name)}`);
    if (input !== undefined && typeof input?.["~standard"]?.validate !== "function") {
      throw invalid(`the input of task ${show(name)} must be a Standard Schema, such as one of Zod or Valibot`);
    }
    const task = new Task<Input, Result>(this.#client.context, name, queue, this.#declaration(queue), input);
    this.#names.add(name);
    return task;
  }

  /**
   * Declares a schedule that enqueues `task`. A worker for the task's queue puts it at its start, and so does
   * `putSchedules`. It stays in the cluster until it is deleted with `client.schedule(name).delete()`.
   */
  schedule<Input>(
    name: string,
    task: Task<Input, unknown>,
    input: NoInfer<Input>,
    options: Omit<ScheduleOptions, "contentType">,
  ): void {
    const schedule = this.#client.schedule(name);
    if (this.#schedules.has(name)) throw invalid(`there is already a schedule ${show(name)}`);
    if (!(task instanceof Task)) throw invalid(`schedule ${show(name)} needs a task, but got ${show(task)}`);
    const payload = task.encode(input);
    const definition: ScheduleDefinition = {
      ...task.messageOptions(options ?? {}),
      to: { queue: task.queue },
      payload,
    };
    encodeSchedule(name, definition);
    // The failure of an asynchronous schema is reported when the schedule is put.
    const checked = Promise.resolve(task.check(payload));
    checked.catch(ignore);
    const put = async (signal: AbortSignal | undefined) => {
      await checked;
      await abortable(this.#declaration(task.queue).ensure(), signal);
      await schedule.put(definition, { signal });
    };
    this.#schedules.set(name, { queue: task.queue, put });
  }

  /** Creates or replaces all declared schedules. It is needed for tasks that another program implements. */
  async putSchedules({ signal }: CallOptions = {}): Promise<void> {
    await Promise.all([...this.#schedules.values()].map(({ put }) => put(signal)));
  }

  /**
   * Creates a worker for the tasks. Call `run` next, which first declares their queues and puts their schedules.
   *
   * A job with an unknown task or invalid arguments is dead-lettered with the reason, and the worker goes on.
   */
  worker({ queues, ...options }: TaskWorkerOptions = {}): Worker {
    const served = new Set([...this.#implementations.values()].map((task) => task.queue));
    if (served.size === 0) throw invalid("there is no task with a handler; define the tasks before their worker");
    if (queues !== undefined && !Array.isArray(queues))
      throw invalid(`queues must be an array, but is ${show(queues)}`);
    const names: readonly string[] = queues ?? [...served];
    for (const name of names) {
      if (!served.has(name))
        throw invalid(`no task uses queue ${show(name)}; the queues are ${[...served].join(", ")}`);
    }
    const handler: Handler = (job, context) => this.#run(job, context);
    const handlers = Object.fromEntries(names.map((name) => [name, handler]));
    return new Worker(this.#client.context.transport, handlers, options, async (signal) => {
      await abortable(Promise.all(names.map((name) => this.#declaration(name).ensure())), signal);
      const schedules = [...this.#schedules.values()].filter(({ queue }) => names.includes(queue));
      await Promise.all(schedules.map(({ put }) => put(signal)));
    });
  }

  async #run(job: Job, context: JobContext): Promise<string | undefined> {
    const name = job.headers.task;
    if (name === undefined) throw new DeadLetter("the message has no task header");
    const task = this.#implementations.get(name);
    if (!task) {
      const known = [...this.#implementations.keys()].slice(0, 10).map(show).join(", ");
      throw new DeadLetter(`unknown task ${show(name)}: this worker does not define it; its tasks include ${known}`);
    }
    if (task.timeoutMs !== undefined) job.setTimeout(task.timeoutMs);
    let input = parseArguments(name, job);
    try {
      if (task.schema) input = await validate(name, task.schema, input);
    } catch (error) {
      throw error instanceof InvalidArgumentError ? new DeadLetter(error.message) : error;
    }
    const result = await task.handler(input as never, new Context(job, context));
    return result === undefined || result === null ? undefined : encodeResult(name, result);
  }

  #declaration(name: string): Declaration {
    const known = this.#declarations.get(name);
    if (known) return known;
    const queue = this.#client.queue(name);
    const { resultTtlMs = RESULT_TTL_MS, ...settings } = this.#settings.get(name) ?? {};
    let declared: Promise<void> | undefined;
    const forget = () => {
      declared = undefined;
    };
    const { resources } = this.#client.context.transport;
    const settled = async () => declared?.catch(ignore);
    const declare = async () => {
      // Closing the client must wait for the jobs that wait for their queue.
      resources.add(settled);
      try {
        await queue.declare({ ...settings, resultTtlMs });
      } catch (error) {
        // A user without the permission can still use a queue that exists.
        if (error instanceof PermissionDeniedError) return;
        forget();
        // Whatever has become of the declaration, no job was sent.
        throw error instanceof OutcomeUnknownError ? new UnavailableError(error.message, error) : error;
      } finally {
        resources.delete(settled);
      }
    };
    const declaration = { forget, ensure: () => (declared ??= declare()) };
    this.#declarations.set(name, declaration);
    return declaration;
  }
}

/** A result that cannot be stored is not retried, because that would repeat the task's effects in vain. */
function encodeResult(task: string, result: unknown): string {
  const what = `the result of task ${show(task)}`;
  try {
    const text = toJson(what, result);
    checkResultSize(what, text);
    return text;
  } catch (error) {
    throw new DeadLetter(messageOf(error), { cause: error });
  }
}

function parseArguments(task: string, job: Job): unknown {
  let input: unknown;
  try {
    const text = job.text();
    // Bytes that are not UTF-8 must not pass as replacement characters.
    if (text.includes("\ufffd")) strictDecoder.decode(job.bytes());
    input = JSON.parse(text || "{}");
  } catch (error) {
    throw new DeadLetter(`the payload of task ${show(task)} is not JSON: ${messageOf(error)}`);
  }
  if (typeof input === "object" && input !== null && !Array.isArray(input)) return input;
  throw new DeadLetter(`the payload of task ${show(task)} is not a JSON object`);
}
