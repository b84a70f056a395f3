import { type CallOptions, checkInteger, checkOptions, milliseconds, segment, show } from "./arguments.js";
import { JobCancelledError, JobExpiredError, JobFailedError, JobForgottenError, JobPendingError } from "./errors.js";
import { Content } from "./payload.js";
import { POLL_MS, type Transport } from "./transport/transport.js";
import { type Camel, camel, type Wire } from "./wire.js";

/** How long a poll lasts when waits take turns, in milliseconds. */
const SHORT_POLL_MS = 2000;
/** The start of the result of a Python task that has returned the next step of a chain. */
const CONTINUATION = ' {"continued_as":';

/** What a queue knows of a job. */
export type JobInfo = Camel<Omit<Wire["Job"], "result" | "result_json" | "result_base64">> & {
  /** What its handler has returned, if anything. */
  result: Content | undefined;
};

export interface WaitOptions extends CallOptions {
  /** How long to wait. Default: no limit. */
  timeoutMs?: number | undefined;
}

/**
 * Follows a job by its id, from any process. Only a queue with a `resultTtlMs` remembers how a job has ended.
 *
 * Reading needs the permission to send to the queue or to consume it. `cancel` and `runNow` need `manage`.
 */
export class JobHandle<Result = Content> {
  readonly #transport: Transport;
  readonly #decode: (result: Content) => Result;
  readonly #followsChains: boolean;

  /** @internal */
  constructor(
    transport: Transport,
    readonly queue: string,
    readonly id: number,
    decode: (result: Content) => Result,
    /** Whether an earlier send with the same idempotency key, or an earlier attempt, had stored the job. */
    readonly duplicate = false,
    followsChains = false,
  ) {
    checkInteger("the id of a job", id ?? Number.NaN);
    this.#transport = transport;
    this.#decode = decode;
    this.#followsChains = followsChains;
  }

  get #path(): string {
    return `/queues/${segment("queue", this.queue)}/jobs/${this.id}`;
  }

  get #name(): string {
    return `job ${this.id} of queue ${show(this.queue)}`;
  }

  /** Returns the job's state, attempts, progress, last error and result. */
  info({ signal }: CallOptions = {}): Promise<JobInfo> {
    return this.#get(0, signal);
  }

  /**
   * Waits through retries and outages until the job has ended in any way. A client polls for up to 512 jobs at once,
   * and further waits take turns.
   *
   * @throws {@link JobPendingError} if it has not ended within `timeoutMs`.
   */
  async wait(options: WaitOptions = {}): Promise<JobInfo> {
    checkOptions("waiting for a job", options, ["timeoutMs", "signal"]);
    const timeoutMs = milliseconds("timeoutMs", options.timeoutMs) ?? Number.POSITIVE_INFINITY;
    const deadline = performance.now() + timeoutMs;
    const left = () => Math.max(deadline - performance.now(), 0);
    const poll = (pollMs: number) => {
      const retryMs = Math.max(left(), this.#transport.settings.connectTimeoutMs);
      return this.#get(Math.ceil(Math.min(left(), pollMs)), options.signal, retryMs);
    };
    const { long, short } = this.#transport.jobPolls;
    for (;;) {
      // Each poll occupies a connection, and thousands of waits would use up those of a server.
      const [polls, pollMs] = long.isFull ? [short, SHORT_POLL_MS] : [long, POLL_MS];
      const job = await polls.run(() => poll(pollMs), options.signal);
      if (job.ended) return job;
      const state = job.state === "ready" ? "waiting for a worker" : job.state;
      if (left() === 0) throw new JobPendingError(`${this.#name} is still ${state} after ${timeoutMs} ms`, job);
    }
  }

  /**
   * Like `wait`, and returns what the job's handler has returned.
   *
   * @throws {@link JobError} if the job has ended without being acked, or has not ended within `timeoutMs`.
   */
  async result(options: WaitOptions = {}): Promise<Result> {
    const started = performance.now();
    const job = await this.wait(options);
    if (this.#followsChains && job.result?.text().startsWith(CONTINUATION)) {
      const { queue, id } = job.result.json<{ continued_as: { queue: string; id: number } }>().continued_as;
      const timeoutMs = options.timeoutMs && Math.max(started + options.timeoutMs - performance.now(), 0);
      return new JobHandle(this.#transport, queue, id, this.#decode, false, true).result({ ...options, timeoutMs });
    }
    switch (job.state) {
      case "acked":
        return this.#decode(job.result ?? new Content("", undefined));
      case "dead_lettered":
        throw new JobFailedError(`${this.#name} has failed: ${job.error ?? "no reason was given"}`, job);
      case "cancelled":
        throw new JobCancelledError(`${this.#name} was cancelled`, job);
      case "expired":
        throw new JobExpiredError(`${this.#name} has expired`, job);
      default:
        throw new JobForgottenError(`there is no record of ${this.#name}; set or raise the queue's resultTtlMs`, job);
    }
  }

  /**
   * Removes the job from its queue. If it is running, the signal of its handler aborts.
   *
   * @throws {@link RejectedError} with the code `wrong_job_state` if it has already ended in another way.
   */
  async cancel({ signal }: CallOptions = {}): Promise<void> {
    const path = `${this.#path}/cancel`;
    await this.#transport.request({ action: `cancelling ${this.#name}`, method: "POST", path, signal });
  }

  /** Makes a delayed, postponed or retrying job ready, and returns whether it was waiting for its time. */
  async runNow({ signal }: CallOptions = {}): Promise<boolean> {
    const request = { action: `running ${this.#name}`, method: "POST", path: `${this.#path}/run`, signal } as const;
    return (await this.#transport.request<Wire["Readied"]>(request)).readied > 0;
  }

  async #get(waitMs: number, signal: AbortSignal | undefined, timeoutMs?: number): Promise<JobInfo> {
    const call = { action: `reading ${this.#name}`, signal, waitMs, timeoutMs };
    const request = { ...call, method: "GET", path: this.#path, query: { wait: waitMs / 1000 } } as const;
    const { result, result_json: _, result_base64, ...job } = await this.#transport.request<Wire["Job"]>(request);
    const hasResult = typeof (result ?? result_base64) === "string";
    return { ...camel(job), result: hasResult ? new Content(result, result_base64) : undefined };
  }
}
