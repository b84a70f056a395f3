import { type CallOptions, checkName, checkOptions, checkType, show } from "../arguments.js";
import { ignore } from "../async.js";
import type { Client } from "../client.js";
import { invalid } from "../errors.js";
import type { Flow } from "../flows/flow.js";
import { FlowHandle, lastJobOf } from "../flows/handle.js";
import { type FlowOptions, sendFlow } from "../flows/send.js";
import type { JobHandle } from "../job-handle.js";
import type { JobRef } from "../jobs/relations.js";
import { encodeSchedule, type ScheduleDefinition, type ScheduleOptions } from "../schedule.js";
import type { Handler, Run } from "../worker/job.js";
import type { WorkerOptions } from "../worker/options.js";
import { checkPolicy, POLICY_OPTIONS } from "../worker/policy.js";
import { Worker } from "../worker/worker.js";
import { buildOf } from "./build.js";
import { DECLARATION_OPTIONS, type DeclarationOptions, Declarations } from "./declarations.js";
import { type AroundHook, type EnqueueHook, Hooks, type ScopeHook, type TaskHook } from "./hooks.js";
import type { SurvivesJson } from "./json.js";
import { complete, type Implementation, Runner, type TaskHandler, type TaskOptions } from "./runner.js";
import type { Schema } from "./schema.js";
import { type PrepareOptions, Task } from "./task.js";
import { checkUniqueness, UNIQUENESS_OPTIONS } from "./uniqueness.js";

export interface TasksOptions extends DeclarationOptions {
  /**
   * Workers decline a task's jobs in any queue but its own, so the permission to send to one queue does not reach the
   * tasks of another. A task can override this. By default, workers run such jobs and warn once.
   */
  ownQueueOnly?: boolean | undefined;
}

export interface TaskWorkerOptions extends WorkerOptions {
  /** The queues to serve. Default: those of all tasks that have a handler. */
  queues?: readonly string[] | undefined;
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
  readonly #hooks = new Hooks((message) => this.#client.context.transport.warn(message));
  /** The queues that the options name, which a worker may serve for the jobs that are routed there. */
  readonly #configured: string[];
  readonly #names = new Set<string>();
  readonly #implementations = new Map<string, Implementation>();
  readonly #declarations: Declarations;
  readonly #ownQueueOnly: boolean | undefined;

  constructor(client: Client, options: TasksOptions = {}) {
    if (!client?.context) throw invalid(`Tasks needs the client that connect() returns, but got ${show(client)}`);
    checkOptions("Tasks", options, [...DECLARATION_OPTIONS, "ownQueueOnly"]);
    checkType("ownQueueOnly", options.ownQueueOnly, "boolean");
    this.#ownQueueOnly = options.ownQueueOnly;
    this.#client = client;
    this.#declarations = new Declarations(client, options, this.#implementations);
    this.#configured = Object.keys(options.queues ?? {});
    for (const queue of this.#configured) this.#register(queue);
  }

  /** The name from the options or the environment. */
  get application(): string | undefined {
    return this.#declarations.application;
  }

  /** The release from the options or the environment. */
  get release(): string | undefined {
    return this.#declarations.release;
  }

  /** Defines a task whose arguments are validated by `input`, both when it is enqueued and before it runs. */
  task<Input, Parsed, Result>(
    name: string,
    handler: TaskHandler<NoInfer<Parsed>, Result>,
    options: TaskOptions<NoInfer<Input>> & { input: Schema<Input, Parsed> },
  ): Task<Input, Result>;
  /** Defines a task. Its handler takes one object of arguments, and may return any JSON value. */
  task<Input extends object = Record<string, never>, Result = unknown>(
    name: string,
    handler: TaskHandler<Input, Result> & SurvivesJson<Input>,
    options?: TaskOptions<NoInfer<Input>>,
  ): Task<Input, Result>;
  task(name: string, handler: TaskHandler<never, unknown>, options: TaskOptions & { input?: Schema } = {}): Task {
    const what = `task ${show(name)}`;
    checkOptions(what, options, [
      "queue",
      "input",
      "ownQueueOnly",
      "returnsFlow",
      ...POLICY_OPTIONS,
      ...UNIQUENESS_OPTIONS,
    ]);
    checkPolicy(what, options);
    checkType(`ownQueueOnly of ${what}`, options.ownQueueOnly, "boolean");
    if (typeof handler !== "function") throw invalid(`the handler of ${what} must be a function`);
    const { ownQueueOnly = this.#ownQueueOnly } = options;
    const task = this.#define<Record<string, unknown>, unknown>(name, { ...options, ownQueueOnly });
    this.#implementations.set(name, { ...options, ownQueueOnly, name, queue: task.queue, handler });
    return task;
  }

  /** Declares a task that another program implements, in any language, so that this one can enqueue it. */
  declare<Input = Record<string, unknown>, Result = unknown>(
    name: string,
    options: Pick<TaskOptions<NoInfer<Input>>, "queue" | "unique" | "debounce" | "returnsFlow"> & {
      input?: Schema<Input, unknown> | undefined;
    } = {},
  ): Task<Input, Result> {
    checkOptions(`task ${show(name)}`, options, ["queue", "input", "returnsFlow", ...UNIQUENESS_OPTIONS]);
    return this.#define(name, options);
  }

  #define<Input, Result>(name: string, options: TaskOptions & { input?: Schema | undefined }): Task<Input, Result> {
    const { queue = "default", input, ownQueueOnly, unique, debounce, returnsFlow = false } = options;
    if (this.#names.has(checkName("task", name))) throw invalid(`there is already a task ${show(name)}`);
    if (input !== undefined && typeof input?.["~standard"]?.validate !== "function") {
      throw invalid(`the input of task ${show(name)} must be a Standard Schema, such as one of Zod or Valibot`);
    }
    checkType(`returnsFlow of task ${show(name)}`, returnsFlow, "boolean");
    checkUniqueness(name, options);
    const own = this.#register(queue);
    const declarationOf = (other: string) => (other === queue ? own : this.#register(other));
    const definition = {
      declarationOf,
      hooks: this.#hooks,
      schema: input,
      ownQueueOnly,
      unique,
      debounce,
      returnsFlow,
    };
    this.#names.add(name);
    return new Task(this.#client.context, name, queue, definition);
  }

  /**
   * Sends a chain, a group or a chord, and resolves when all of its jobs are durable. None starts before that.
   * A task with `returnsFlow` can return the handle, which makes the flow's result that of its own job. Each flow that
   * such a task sends is stored once for all of its attempts, and belongs to the job: its sender may read and cancel
   * the flow, and cancelling the running job cancels it.
   *
   * ```ts
   * const flow = await tasks.enqueue(chord([square.call({ n: 2 }), square.call({ n: 3 })], sum.receive("numbers")));
   * await flow.result(); // 13
   * ```
   *
   * @throws {@link RejectedError} if a job was not stored, or {@link FlowIncompleteError} if the flow already had its id.
   * Without an `idempotencyKey` that could complete the flow, the jobs that were stored are then cancelled.
   */
  async enqueue<Result>(flow: Flow<unknown, Result>, options: FlowOptions = {}): Promise<FlowHandle<Result>> {
    return sendFlow(this.#client.context, flow, this.#hooks.withScopedKey(options), (queue) => this.#register(queue));
  }

  /**
   * Returns a handle for a flow by its `id`, for example in another process, or for a job and the flow that it returns.
   * It does not contact the cluster.
   */
  flow<Result = unknown>(id: string | JobHandle<Result> | JobRef): FlowHandle<Result> {
    return new FlowHandle(this.#client.context.transport, lastJobOf(id));
  }

  /** Makes every send of the client declare this queue first. */
  #register(queue: string) {
    const declaration = this.#declarations.queue(queue);
    this.#client.context.transport.declared.add(queue, declaration);
    return declaration;
  }

  /** Adds a hook that runs before each attempt. An error in it is treated like one of the task, which is not called. */
  beforeTask(hook: TaskHook): void {
    this.#hooks.add("beforeTask", hook);
  }

  /** Adds a hook that wraps each attempt; the first is the outermost. It can replace the task's error, but not hide it. */
  aroundTask(hook: AroundHook): void {
    this.#hooks.add("aroundTask", hook);
  }

  /** Adds a hook that runs when a handler has ended in any way, before its job is settled. An error in it is logged. */
  afterTask(hook: TaskHook): void {
    this.#hooks.add("afterTask", hook);
  }

  /** Adds a hook that runs when an attempt fails or times out, before `afterTask`. An error in it is logged. */
  onFailure(hook: TaskHook): void {
    this.#hooks.add("onFailure", hook);
  }

  /** Adds a hook that can add headers to each job in `enqueue` and `prepare`, which throw its errors. */
  beforeEnqueue(hook: EnqueueHook): void {
    this.#hooks.add("beforeEnqueue", hook);
  }

  /**
   * Puts the unique, debounce and idempotency keys of all tasks and flows into the scope that `hook` returns. Calls in
   * different scopes, such as those of two tenants, are never merged, replaced or taken for duplicates. It runs in the
   * caller of `enqueue`, which throws its errors. The scope counts towards the length of an idempotency key.
   *
   * @throws {@link InvalidArgumentError} if there is such a hook already.
   */
  keyScope(hook: ScopeHook): void {
    this.#hooks.add("keyScope", hook);
  }

  /** Adds a hook that runs before a worker takes jobs. An error in it ends the worker. */
  onProcessStart(hook: () => unknown): void {
    this.#hooks.add("onProcessStart", hook);
  }

  /** Adds a hook that runs after a worker's last job; the last one added runs first. An error in it is logged. */
  onProcessStop(hook: () => unknown): void {
    this.#hooks.add("onProcessStop", hook);
  }

  /**
   * Declares a schedule that enqueues `task`. A worker puts it at its start, and so does `putSchedules`. One that is
   * removed from the code is paused if the `application` has a name, and otherwise stays.
   *
   * Its jobs cannot be merged, so a unique or debounced task requires `unique: false` or `debounce: false`.
   */
  schedule<Input>(
    name: string,
    task: Task<Input, unknown>,
    input: NoInfer<Input>,
    options: Omit<ScheduleOptions, "contentType"> & Pick<PrepareOptions, "unique" | "debounce">,
  ): void {
    checkName("schedule", name);
    if (this.#declarations.schedules.has(name)) throw invalid(`there is already a schedule ${show(name)}`);
    if (!(task instanceof Task)) throw invalid(`schedule ${show(name)} needs a task, but got ${show(task)}`);
    const rest = task.withoutUniqueness(`schedule ${show(name)}`, options ?? {}, 'and consider { overlap: "skip" }');
    const payload = task.encode(input);
    const definition: ScheduleDefinition = {
      ...task.messageOptions(rest),
      to: { queue: task.queue },
      payload,
    };
    const body = encodeSchedule(name, definition);
    // The failure of an asynchronous schema is reported when the schedule is put.
    const checked = Promise.resolve(task.check(payload));
    checked.catch(ignore);
    this.#declarations.schedules.set(name, { queue: task.queue, body, checked });
  }

  /** Declares the schedules in a program that runs no worker, unless a newer release has superseded this one. */
  async putSchedules({ signal }: CallOptions = {}): Promise<void> {
    await this.#declarations.put(signal);
  }

  /**
   * Creates a worker for the tasks. Call `run` next, which first declares their queues and puts their schedules.
   *
   * It leaves a job with an unknown task, or with arguments that fail its `input`, to a worker of another build.
   */
  worker({ queues, ...options }: TaskWorkerOptions = {}): Worker {
    const served = new Set([...this.#implementations.values()].map((task) => task.queue));
    if (served.size === 0) throw invalid("there is no task with a handler; define the tasks before their worker");
    if (queues !== undefined && !Array.isArray(queues))
      throw invalid(`queues must be an array, but is ${show(queues)}`);
    const names: readonly string[] = queues ?? [...served];
    for (const name of names) {
      if (served.has(name) || this.#configured.includes(name)) continue;
      const advice = `use one of ${[...served].join(", ")}, or add it to the queues of Tasks`;
      throw invalid(`no task uses queue ${show(name)}; ${advice}`);
    }
    const runner = new Runner(this.#client, this.#implementations, this.#hooks);
    const handler: Handler = (job, context) => runner.run(job, context as Run);
    options.build ??= buildOf(this.#implementations, this.release);
    const handlers = Object.fromEntries(names.map((name) => [name, handler]));
    return new Worker(this.#client.context.transport, handlers, options, {
      complete,
      tasks: [...this.#implementations.keys()].sort(),
      policyOf: ({ message }) =>
        this.#implementations.get(message.headers.task ?? message.headers["default-task"] ?? ""),
      prepare: async (signal, defer) => {
        await this.#hooks.start();
        defer(() => this.#hooks.stop());
        defer(await this.#declarations.start(names, signal));
      },
    });
  }
}
