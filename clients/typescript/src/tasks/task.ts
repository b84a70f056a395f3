import { checkOptions, show } from "../arguments.js";
import { abortable } from "../async.js";
import { hasCode, invalid } from "../errors.js";
import type { Context } from "../handle.js";
import { JobHandle } from "../job-handle.js";
import { SEND_OPTIONS, type SendOptions } from "../message.js";
import { type Content, payloadToJson } from "../payload.js";
import { type Schema, validate } from "./schema.js";

/** Options of one job of a task. */
export type EnqueueOptions = Omit<SendOptions, "contentType" | "mandatory">;

/** What a task's result is after its trip through JSON, where `undefined` becomes `null`. */
// biome-ignore lint/suspicious/noConfusingVoidType: it matches the return type of a handler.
export type Returned<Result> = Result extends undefined | void ? null : Result;

/** The arguments may be omitted if the task requires none. */
type EnqueueParameters<Input> =
  Record<never, never> extends Input
    ? [input?: Input, options?: EnqueueOptions]
    : [input: Input, options?: EnqueueOptions];

/** A queue of tasks, which is declared before its first use. */
export interface Declaration {
  /** Resolves when the queue has been declared. */
  ensure(): Promise<void>;
  /** Makes the next `ensure` declare it again. */
  forget(): void;
}

const ENQUEUE_OPTIONS = SEND_OPTIONS.filter((name) => name !== "contentType" && name !== "mandatory");

const decode = <Result>(result: Content) => result.json<Result>();

/** A named function that workers run. Its arguments are one JSON object, and its result is JSON. */
export class Task<Input = Record<string, unknown>, Result = unknown> {
  readonly #context: Context;
  readonly #declaration: Declaration;
  readonly #schema: Schema | undefined;

  /** @internal */
  constructor(
    context: Context,
    readonly name: string,
    readonly queue: string,
    declaration: Declaration,
    schema: Schema | undefined,
  ) {
    this.#context = context;
    this.#declaration = declaration;
    this.#schema = schema;
  }

  /**
   * Enqueues a job, and resolves when it is durable. Concurrent calls share requests.
   *
   * @throws {@link InvalidArgumentError} if `input` is not a JSON object, or does not fit the task's schema.
   * @throws {@link RejectedError} if the job was not stored, and {@link OutcomeUnknownError} if it may have been.
   */
  enqueue(...[input, options]: EnqueueParameters<Input>): Promise<JobHandle<Returned<Result>>> {
    return this.#enqueue(input, options);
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
    await abortable(this.#declaration.ensure(), options.signal);
    return this.#context.producer.sendEach(inputs, options, (input) => this.#enqueue(input, options));
  }

  /** Returns a handle for a job of this task by its id, for example in another process. */
  job(id: number): JobHandle<Returned<Result>> {
    return new JobHandle(this.#context.transport, this.queue, id, decode<Returned<Result>>);
  }

  /** @internal Returns the payload for `input`. */
  encode(input: unknown = {}): string {
    const payload = payloadToJson(`the input of task "${this.name}"`, input);
    if (payload.startsWith("{")) return payload;
    throw invalid(`the arguments of task "${this.name}" must be an object, but are ${show(input)}`);
  }

  /** @internal Checks a payload as a worker will see it, in which a `Date` has become a string. */
  check(payload: string): unknown {
    return this.#schema && validate(this.name, this.#schema, JSON.parse(payload));
  }

  /** @internal */
  messageOptions<T extends { headers?: Record<string, string> | undefined }>(options: T): T {
    return { ...options, contentType: "application/json", headers: { ...options.headers, task: this.name } };
  }

  async #enqueue(input: unknown, options: EnqueueOptions = {}): Promise<JobHandle<Returned<Result>>> {
    checkOptions("enqueue", options, ENQUEUE_OPTIONS);
    const { transport, producer } = this.#context;
    const payload = this.encode(input);
    const checking = this.check(payload);
    // Concurrent calls keep their order, unless a schema is asynchronous.
    if (checking instanceof Promise) await checking;
    await abortable(this.#declaration.ensure(), options.signal);
    try {
      const { id, duplicate } = await producer.send({ queue: this.queue }, payload, this.messageOptions(options));
      return new JobHandle(transport, this.queue, id, decode<Returned<Result>>, duplicate);
    } catch (error) {
      if (hasCode(error, "no_such_queue")) this.#declaration.forget();
      throw error;
    }
  }
}
