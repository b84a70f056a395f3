import { checkOptions, show } from "../arguments.js";
import { abortable, ignore } from "../async.js";
import { hasCode, invalid } from "../errors.js";
import type { Context } from "../handle.js";
import { JobHandle } from "../job-handle.js";
import { type Outgoing, SEND_OPTIONS, type SendOptions } from "../message.js";
import { type Content, payloadToJson } from "../payload.js";
import { DECLARATION, type Declaration } from "../transport/declared-queues.js";
import type { Hooks } from "./hooks.js";
import type { Jsonified } from "./json.js";
import { type Schema, validate } from "./schema.js";

/** Options of one job of a task. */
export interface EnqueueOptions extends Omit<SendOptions, "contentType" | "mandatory"> {
  /** Routes the job to this queue in place of the task's own. */
  queue?: string | undefined;
}

/** Options of a job that is sent with an ack. */
export type PrepareOptions = Omit<EnqueueOptions, "idempotencyKey" | "signal">;

/** What a task's result is after its trip through JSON, where `undefined` becomes `null`, and a `Date` a string. */
// biome-ignore lint/suspicious/noConfusingVoidType: it matches the return type of a handler.
export type Returned<Result> = Result extends undefined | void ? null : Jsonified<Result>;

/** The arguments may be omitted if the task requires none. */
type EnqueueParameters<Input, Options = EnqueueOptions> =
  Record<never, never> extends Input ? [input?: Input, options?: Options] : [input: Input, options?: Options];

/** One job of a task, as a message for `ackAndSend`. */
export type TaskCall = Outgoing & { to: { queue: string }; payload: string };

/** What a task needs from its `Tasks`. */
export interface Definition {
  declarationOf(queue: string): Declaration;
  hooks: Hooks;
  schema: Schema | undefined;
  ownQueueOnly: boolean | undefined;
}

const ENQUEUE_OPTIONS = [...SEND_OPTIONS.filter((name) => name !== "contentType" && name !== "mandatory"), "queue"];
const PREPARE_OPTIONS = ENQUEUE_OPTIONS.filter((name) => name !== "idempotencyKey" && name !== "signal");

const decode = <Result>(result: Content) => result.json<Result>();

/** A named function that workers run. Its arguments are one JSON object, and its result is JSON. */
export class Task<Input = Record<string, unknown>, Result = unknown> {
  readonly #context: Context;
  readonly #definition: Definition;

  /** @internal */
  constructor(
    context: Context,
    readonly name: string,
    readonly queue: string,
    definition: Definition,
  ) {
    this.#context = context;
    this.#definition = definition;
  }

  /**
   * Enqueues a job, and resolves when it is durable. Concurrent calls share requests.
   *
   * @throws {@link InvalidArgumentError} if `input` is not a JSON object, or does not fit the task's schema.
   * @throws {@link RejectedError} if the job was not stored, and {@link OutcomeUnknownError} if it may have been.
   */
  async enqueue(...[input, options = {}]: EnqueueParameters<Input>): Promise<JobHandle<Returned<Result>>> {
    checkOptions("enqueue", options, ENQUEUE_OPTIONS);
    const { queue = this.queue, ...rest } = options;
    return this.#enqueue(queue, input, rest);
  }

  /**
   * Enqueues a job for each input, with the same options. It reads `inputs` only as fast as the cluster stores them.
   *
   * @throws {@link BatchError} with the handle or the error of each, if any has failed.
   */
  async enqueueMany(
    inputs: Iterable<Input> | AsyncIterable<Input>,
    options: Omit<EnqueueOptions, "idempotencyKey"> = {},
  ): Promise<JobHandle<Returned<Result>>[]> {
    checkOptions("enqueueMany", options, ENQUEUE_OPTIONS);
    const { queue = this.queue, ...rest } = options;
    await abortable(this.#declarationOf(queue).ensure(), options.signal);
    return this.#context.producer.sendEach(inputs, rest, (input) => this.#enqueue(queue, input, rest));
  }

  /**
   * Returns a job of this task for `ackAndSend`, which stores it exactly once, as the next step of a chain.
   *
   * ```ts
   * await job.ackAndSend([publish.prepare({ id: 7 })]);
   * ```
   *
   * @throws {@link InvalidArgumentError} as `enqueue` does. With an asynchronous schema, `ackAndSend` throws it.
   */
  prepare(...[input, options = {}]: EnqueueParameters<Input, PrepareOptions>): TaskCall {
    checkOptions("prepare", options, PREPARE_OPTIONS);
    const { queue = this.queue, ...rest } = options;
    const declaration = this.#declarationOf(queue);
    const payload = this.encode(input);
    const checked = Promise.resolve(this.check(payload));
    checked.catch(ignore);
    const needs = { ensure: () => checked.then(() => declaration.ensure()), forget: () => declaration.forget() };
    const call = { ...this.#jobOptions(queue, input, rest), to: { queue }, payload, [DECLARATION]: needs };
    return call;
  }

  /** Returns a handle for a job of this task by its id, for example in another process. */
  job(id: number, { queue = this.queue }: { queue?: string | undefined } = {}): JobHandle<Returned<Result>> {
    return new JobHandle(this.#context.transport, queue, id, decode<Returned<Result>>, false, true);
  }

  /** @internal Returns the payload for `input`. */
  encode(input: unknown = {}): string {
    const payload = payloadToJson(`the input of task "${this.name}"`, input);
    if (payload.startsWith("{")) return payload;
    throw invalid(`the arguments of task "${this.name}" must be an object, but are ${show(input)}`);
  }

  /** @internal Checks a payload as a worker will see it, in which a `Date` has become a string. */
  check(payload: string): unknown {
    const { schema } = this.#definition;
    return schema && validate(this.name, schema, JSON.parse(payload));
  }

  /** @internal */
  messageOptions<T extends { headers?: Record<string, string> | undefined }>(options: T): T {
    return { ...options, contentType: "application/json", headers: { ...options.headers, task: this.name } };
  }

  #jobOptions<T extends SendOptions>(queue: string, input: unknown, options: T): T {
    // In Node 20, adding properties to a spread copy of options takes 3 µs, a sixth of an enqueue.
    const headers: Record<string, string> = Object.assign({}, options.headers);
    this.#definition.hooks.beforeEnqueue(
      { name: this.name, queue, input, idempotencyKey: options.idempotencyKey },
      headers,
    );
    headers.task = this.name;
    return Object.assign({}, options, { contentType: "application/json", headers });
  }

  #declarationOf(queue: string): Declaration {
    if (!this.#definition.ownQueueOnly || queue === this.queue) return this.#definition.declarationOf(queue);
    throw invalid(`task ${show(this.name)} has ownQueueOnly, so it cannot be sent to queue ${show(queue)}`);
  }

  async #enqueue(queue: string, input: unknown, options: SendOptions): Promise<JobHandle<Returned<Result>>> {
    const { transport, producer } = this.#context;
    const declaration = this.#declarationOf(queue);
    const sendOptions = this.#jobOptions(queue, input, options);
    const payload = this.encode(input);
    const checking = this.check(payload);
    // Concurrent calls keep their order, unless a schema is asynchronous.
    if (checking instanceof Promise) await checking;
    await abortable(declaration.ensure(), options.signal);
    try {
      const { id, duplicate } = await producer.send({ queue }, payload, sendOptions);
      return new JobHandle(transport, queue, id, decode<Returned<Result>>, duplicate, true);
    } catch (error) {
      if (hasCode(error, "no_such_queue")) declaration.forget();
      throw error;
    }
  }
}
