import { type CallOptions, checkInteger, checkOptions, checkType, show } from "./arguments.js";
import { invalid, NotFoundError } from "./errors.js";
import { QUEUE_SETTINGS } from "./generated/openapi.js";
import { type Context, Recipient } from "./handle.js";
import { JobHandle } from "./job-handle.js";
import { type Explanation, type JobInfo, PAGE_MAX } from "./jobs/info.js";
import { pauseQueue } from "./jobs/pause.js";
import {
  type BulkAction,
  type Changed,
  changeJobs,
  type JobAction,
  type JobCounts,
  type JobFilter,
  type JobPage,
  type PageOptions,
  Search,
} from "./jobs/search.js";
import { type Destination, Message } from "./message.js";
import type { Query } from "./transport/transport.js";
import { type Camel, camel, snake, type Wire } from "./wire.js";

/** Settings of a queue. Omitted ones keep their value, and `null` removes a limit. */
export type QueueSettings = Camel<Wire["QueueSettingsRequest"]>;
/** A queue's settings and statistics. */
export type QueueInfo = Camel<Wire["Queue"]>;
/** The attempts of each task of a queue, and histograms of their waiting and running times. */
export type TaskStatistics = Camel<Wire["Tasks"]>;

/** The jobs of a queue that a pause applies to. */
export type PauseTarget = { task: string } | { group: string };
/** The code of a problem that one queue can have. */
export type QueueProblem = Wire["QueueProblem"];

export interface MuteOptions extends CallOptions {
  /** How long the mute lasts. Default: until `unmute`. */
  durationMs?: number | undefined;
}

export interface RedriveOptions extends CallOptions {
  /** The queue to move the messages to. Default: the origin of each. */
  to?: string | undefined;
  /** The first and the last offset to move. Default: all. */
  from?: number | undefined;
  upTo?: number | undefined;
}

/** A redrive is answered when all messages have moved, which may take this many milliseconds. */
const REDRIVE_MS = 600_000;

export function encodeSettings(settings: QueueSettings): object {
  checkOptions("a queue", settings, QUEUE_SETTINGS);
  for (const [name, value] of Object.entries(settings)) {
    // JSON would turn NaN and Infinity into null, which removes a limit.
    if (typeof value === "number") checkInteger(name, value);
  }
  return snake(settings);
}

function encodeTarget(target: PauseTarget): Query {
  checkOptions("a pause", target, ["task", "group"]);
  const given = Object.entries(target).filter(([, name]) => name !== undefined);
  if (given.length !== 1) throw invalid("a pause needs either a task or a group");
  for (const [kind, name] of given) checkType(`the ${kind} of a pause`, name, "string");
  return target;
}

/** A queue that workers share. Except for `declare`, its methods throw {@link NotFoundError} if it is missing. */
export class Queue extends Recipient {
  /** @internal */
  constructor(context: Context, name: string) {
    super(context, "queue", name);
  }

  /** @internal */
  protected get destination(): Destination {
    return { queue: this.name };
  }

  /**
   * Creates the queue unless it exists. Every program can call this at its start.
   *
   * Only the settings that differ from their last declaration are applied. So a change by `update` or by an operator
   * lasts until the program declares another value for that setting.
   */
  async declare(settings: QueueSettings = {}, { signal }: CallOptions = {}): Promise<QueueInfo> {
    return this.#configure("declaring", "PUT", settings, signal);
  }

  /** Changes all of the given settings, or none. They apply to the stored messages too. */
  async update(settings: QueueSettings, { signal }: CallOptions = {}): Promise<QueueInfo> {
    return this.#configure("updating", "PATCH", settings, signal);
  }

  async #configure(verb: string, method: "PUT" | "PATCH", given: QueueSettings, signal?: AbortSignal) {
    const info: QueueInfo = camel(
      await this.call<Wire["Queue"]>(verb, method, "", { body: encodeSettings(given), signal }),
    );
    const { backoffMs, maxBackoffMs } = info.settings;
    if (given.backoffMs !== undefined && given.maxBackoffMs === undefined && backoffMs > maxBackoffMs) {
      const problem = `maxBackoffMs shortens every delay to ${maxBackoffMs} ms; set it along with backoffMs`;
      this.context.transport.warn(`queue ${show(this.name)}: ${problem}`);
    }
    return info;
  }

  /** Stops leasing messages. The queue still accepts them, and running jobs continue. */
  async pause(options?: CallOptions): Promise<void> {
    await this.update({ paused: true }, options);
  }

  /** Pauses the queue for up to a day, unless it is paused for longer already. It needs only `consume`. */
  pauseFor(durationMs: number, { signal }: CallOptions = {}): Promise<void> {
    return pauseQueue(this.context.transport, this.name, durationMs, signal);
  }

  /** Ends both kinds of pause. */
  async resume(options?: CallOptions): Promise<void> {
    await this.update({ paused: false }, options);
  }

  /** Stops leasing the jobs of one task or one group. Running ones continue. A queue has up to 64 such pauses. */
  async pauseJobs(target: PauseTarget, { signal }: CallOptions = {}): Promise<void> {
    await this.call("pausing jobs of", "PUT", "/pauses", { query: encodeTarget(target), signal });
  }

  /** Undoes `pauseJobs`. */
  async resumeJobs(target: PauseTarget, { signal }: CallOptions = {}): Promise<void> {
    await this.call("resuming jobs of", "DELETE", "/pauses", { query: encodeTarget(target), signal });
  }

  /** Counts the messages by the cause of their wait, follows each cause to its root, and says what helps. */
  async why({ signal }: CallOptions = {}): Promise<Explanation> {
    return camel(await this.call<Wire["Explanation"]>("explaining", "GET", "/why", { signal }));
  }

  /** Keeps this problem, or else all of the queue's, from affecting the health and the alerts. */
  async mute(problem?: QueueProblem, options: MuteOptions = {}): Promise<void> {
    checkOptions("mute", options, ["durationMs", "signal"]);
    checkInteger("durationMs", options.durationMs, 1);
    const query = { problem, duration_ms: options.durationMs };
    await this.call("muting", "PUT", "/mutes", { query, signal: options.signal });
  }

  /** Undoes `mute`, for one problem or for all. */
  async unmute(problem?: QueueProblem, { signal }: CallOptions = {}): Promise<void> {
    await this.call("unmuting", "DELETE", "/mutes", { query: { problem }, signal });
  }

  /**
   * Ends the consumer with this `id` from `Client.workers`, requeues the jobs that it holds, and returns their number. A
   * worker whose process still runs stops those jobs, and continues as a new consumer.
   */
  async disconnect(consumer: number, { signal }: CallOptions = {}): Promise<number> {
    checkInteger("the id of a consumer", consumer ?? Number.NaN);
    const path = `/consumers/${consumer}`;
    // There is no answer if an earlier attempt of this call has ended the consumer.
    const answer = await this.call<Wire["Requeued"] | undefined>("disconnecting from", "DELETE", path, { signal });
    return answer?.requeued ?? 0;
  }

  async info({ signal }: CallOptions = {}): Promise<QueueInfo> {
    return camel(await this.call<Wire["Queue"]>("reading", "GET", "", { signal }));
  }

  /** Deletes the queue with its messages, but not its dead-letter queue. */
  async delete({ signal }: CallOptions = {}): Promise<void> {
    await this.call("deleting", "DELETE", "", { signal });
  }

  /** Returns a handle for the job with the `id` of a publish ack. */
  job(id: number): JobHandle {
    return new JobHandle(this.context.transport, this.name, id, (result) => result);
  }

  /**
   * Iterates over the matching jobs: the delayed and waiting ones, the queued ones and the dead letters, each from the
   * oldest, and then the ended ones from the newest. A job that changes its state meanwhile can be missed or seen twice.
   * Searching and counting need `consume`.
   *
   * @throws {@link InvalidArgumentError} that names a wrong condition.
   */
  async *jobs(filter: JobFilter = {}, { signal }: CallOptions = {}): AsyncGenerator<JobInfo, void, undefined> {
    const search = new Search(this.context.transport, this.name, filter);
    let cursor: string | undefined;
    do {
      const page = await search.scan({ limit: PAGE_MAX, cursor, signal });
      yield* page.jobs;
      cursor = page.next;
    } while (cursor);
  }

  /** Returns one page of `jobs`, with a cursor that any process can continue from. Only the last page is short. */
  async jobPage(filter: JobFilter = {}, options: PageOptions = {}): Promise<JobPage> {
    return new Search(this.context.transport, this.name, filter).page(options);
  }

  /** Counts the matching jobs by task, state and kind of error. It examines each, unlike the totals of `info`. */
  async countJobs(filter: JobFilter = {}, { signal }: CallOptions = {}): Promise<JobCounts> {
    return (await new Search(this.context.transport, this.name, filter).count(signal))[0];
  }

  /**
   * Counts the matching jobs that `action` can change. Nothing changes until `run`, which needs `manage`, and for dead
   * letters also on the dead-letter queue.
   *
   * ```ts
   * const retry = await queue.bulk("retry", { state: "dead_lettered", task: "send_receipt" });
   * if (retry.total < 1000) await retry.run();
   * ```
   */
  async bulk(action: JobAction, filter: JobFilter, { signal }: CallOptions = {}): Promise<BulkAction> {
    return new Search(this.context.transport, this.name, filter).bulk(action, signal);
  }

  /** Applies `action` to the jobs with these ids, in order, and skips those that it cannot change. */
  changeJobs(action: JobAction, ids: readonly number[], { signal }: CallOptions = {}): Promise<Changed> {
    return changeJobs(this.context.transport, this.name, action, ids, signal);
  }

  /** Returns the statistics of the first 200 tasks, and of all others under the name `null`. It needs `monitor`. */
  async taskStatistics({ signal }: CallOptions = {}): Promise<TaskStatistics> {
    return camel(await this.call<Wire["Tasks"]>("reading the tasks of", "GET", "/tasks", { signal }));
  }

  /** Iterates over the messages in the order of their offsets, without leasing them. */
  async *peek({ signal }: CallOptions = {}): AsyncGenerator<Message, void, undefined> {
    for (let query = {}; ; ) {
      const page = await this.call<Wire["QueuedMessages"]>("peeking at", "GET", "/messages", { query, signal });
      for (const message of page.messages) yield new Message(message);
      if (!page.more) return;
      query = { ...query, after: page.messages.at(-1)?.offset, queue_id: page.queue_id };
    }
  }

  /** Like `peek`, for its dead-letter queue. It yields nothing before the first failure. */
  async *deadLetters(options: CallOptions = {}): AsyncGenerator<Message, void, undefined> {
    const { deadLetterQueue } = await this.info(options);
    try {
      yield* new Queue(this.context, deadLetterQueue).peek(options);
    } catch (error) {
      if (!(error instanceof NotFoundError)) throw error;
    }
  }

  /**
   * Moves the messages of this dead-letter queue back, and resets their attempts. Each moves atomically, so after an
   * error, call this again to move the rest.
   */
  async redrive(options: RedriveOptions = {}): Promise<{ moved: number; skipped: number }> {
    checkOptions("redrive", options, ["to", "from", "upTo", "signal"]);
    const { signal, ...body } = options;
    return this.call("redriving", "POST", "/redrive", { body: snake(body), signal, waitMs: REDRIVE_MS });
  }

  /** Ends the wait of all jobs that have failed or were postponed, and returns their number. */
  async runRetriesNow({ signal }: CallOptions = {}): Promise<number> {
    return (await this.call<Wire["Readied"]>("running the retries of", "POST", "/retries/run", { signal })).readied;
  }
}
