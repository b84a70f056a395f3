// Searches and counts the jobs of a queue, and changes many at once.

import {
  type CallOptions,
  checkInteger,
  checkOneOf,
  checkOptions,
  checkType,
  instant,
  segment,
  show,
} from "../arguments.js";
import { invalid } from "../errors.js";
import type { Query, Request, Transport } from "../transport/transport.js";
import type { Wire } from "../wire.js";
import { decodeJob, type JobInfo, type JobState, PAGE_MAX, type WaitReason } from "./info.js";

/** The most ids in one request. */
const CHANGE_MAX = 1000;
const ACTIONS = ["retry", "requeue", "cancel", "delete", "run_now"];
const CONDITIONS = [
  "state",
  "task",
  "since",
  "until",
  "error",
  "text",
  "group",
  "key",
  "uniqueKey",
  "priority",
  "reason",
];

/** Conditions that a job must all meet. */
export interface JobFilter {
  /**
   * Acked and expired jobs are found only while the queue keeps their results. A bulk action changes cancelled jobs only
   * if this names that state.
   */
  state?: JobState | readonly JobState[] | undefined;
  /** The name of its task. */
  task?: string | undefined;
  /** The earliest time at which it has ended or, if it has not, was sent. */
  since?: Date | undefined;
  /** The time that the job's must precede. */
  until?: Date | undefined;
  /** Text in its last error, ignoring case, or the `error` of a count. */
  error?: string | undefined;
  /** Text in its payload, ignoring case. An ended job has only its first KiB. */
  text?: string | undefined;
  /** Its group. Like the conditions below, it matches no job that the queue has only a record of. */
  group?: string | undefined;
  /** Its ordering key. */
  key?: string | undefined;
  /** The `uniqueKey` of a job, which is a hash. */
  uniqueKey?: string | undefined;
  priority?: number | undefined;
  /** The reason for which it waits. */
  reason?: WaitReason | undefined;
}

export interface PageOptions extends CallOptions {
  /** From 1 to 500. Default: 100. */
  limit?: number | undefined;
  /** The `next` of the previous page. */
  cursor?: string | undefined;
}

export interface JobPage {
  jobs: JobInfo[];
  /** The cursor of the next page, unless the search has ended. */
  next: string | undefined;
}

export interface JobCounts {
  total: number;
  /** The numbers by task, state and kind of error, the largest first. */
  counts: Wire["JobCount"][];
}

/**
 * - `retry` returns a dead letter to its queue with new attempts, ends the backoff of a retrying job, or brings back a
 *   cancelled job with its dependents.
 * - `requeue` ends the attempt of a running job, and keeps the job.
 * - `cancel` cancels a job that has not ended, even a running one.
 * - `delete` removes a dead letter, or a job that is neither running nor ended. It leaves no record.
 * - `run_now` ends the wait of a delayed or retrying job.
 */
export type JobAction = Wire["JobAction"];

export interface Changed {
  /** A step that is repeated after a failover does not count the jobs that its first attempt has changed. */
  changed: number;
  /** The jobs that were unknown or in another state, had failed for their dependencies, or found their queue full. */
  skipped: number;
}

export interface BulkOptions extends CallOptions {
  /** Called after each step, with the sums so far. */
  onProgress?: ((progress: Changed & { total: number }) => unknown) | undefined;
}

/** The jobs of one queue that match a filter. */
export class Search {
  readonly #filter;

  constructor(
    private readonly transport: Transport,
    private readonly queue: string,
    filter: JobFilter,
  ) {
    checkOptions("a job filter", filter, CONDITIONS);
    const { state, task, error, text, group, key, uniqueKey, priority, reason } = filter;
    for (const [name, value] of Object.entries({ task, error, text, group, key, uniqueKey, reason }))
      checkType(`the filter's ${name}`, value, "string");
    checkInteger("the filter's priority", priority);
    const states = state === undefined ? undefined : [state].flat();
    // A server takes no states for all of them, which a bulk action must not do by accident.
    if (states?.join() === "") throw invalid("the filter's state is empty; omit it to match every state");
    this.#filter = {
      states,
      task,
      error,
      text,
      group,
      key,
      unique_key: uniqueKey,
      priority,
      reason,
      since: instant("since", filter.since),
      until: instant("until", filter.until),
    };
  }

  /** Makes one request, whose page can be empty and still have a next. */
  async scan({ limit, cursor, signal }: PageOptions): Promise<JobPage> {
    const { jobs, next } = await this.#get<Wire["Jobs"]>("jobs", { limit, cursor }, signal);
    return { jobs: jobs.map(decodeJob), next: next ?? undefined };
  }

  async page(options: PageOptions): Promise<JobPage> {
    checkOptions("a page of jobs", options, ["limit", "cursor", "signal"]);
    const { limit = 100, signal } = options;
    checkInteger("limit", limit, 1, PAGE_MAX);
    const page: JobPage = { jobs: [], next: options.cursor };
    do {
      const { jobs, next } = await this.scan({ limit: limit - page.jobs.length, cursor: page.next, signal });
      page.jobs.push(...jobs);
      page.next = next;
    } while (page.next && page.jobs.length < limit);
    return page;
  }

  /** Counts the jobs, or those that `action` changes. The cursor begins another search among the same jobs. */
  async count(signal: AbortSignal | undefined, action?: JobAction): Promise<[JobCounts, cursor: string]> {
    const sums = new Map<string, Wire["JobCount"]>();
    for (let total = 0, cursor: string | undefined; ; ) {
      const page = await this.#get<Wire["JobCounts"]>("job-counts", { action, cursor }, signal);
      for (const count of page.counts) {
        const key = JSON.stringify([count.task, count.state, count.error]);
        sums.set(key, { ...count, jobs: count.jobs + (sums.get(key)?.jobs ?? 0) });
      }
      total += page.total;
      if (!page.next) return [{ total, counts: [...sums.values()].sort((a, b) => b.jobs - a.jobs) }, page.start];
      cursor = page.next;
    }
  }

  async bulk(action: JobAction, signal: AbortSignal | undefined): Promise<BulkAction> {
    checkOneOf("the action", action ?? "", ACTIONS);
    const [{ total, counts }, start] = await this.count(signal, action);
    return new BulkAction(total, counts, start, (cursor, signal) =>
      step(this.transport, this.queue, { body: { action, filter: this.#filter, cursor }, signal }),
    );
  }

  #get<T>(route: string, rest: Query, signal: AbortSignal | undefined): Promise<T> {
    const { states, ...filter } = this.#filter;
    const query = { ...filter, state: states?.join(), ...rest };
    const path = `/queues/${segment("queue", this.queue)}/${route}`;
    return this.transport.request({
      action: `searching queue ${show(this.queue)}`,
      method: "GET",
      path,
      query,
      signal,
    });
  }
}

type TakeStep = (cursor: string, signal: AbortSignal | undefined) => Promise<Wire["ChangedJobs"]>;

/** An action whose jobs are counted. It touches no job that was sent or has failed since the count began. */
export class BulkAction implements JobCounts {
  readonly #step: TakeStep;
  readonly #sums = { changed: 0, skipped: 0 };
  #cursor: string | null | undefined;

  /** @internal */
  constructor(
    readonly total: number,
    readonly counts: Wire["JobCount"][],
    start: string,
    step: TakeStep,
  ) {
    this.#cursor = start;
    this.#step = step;
  }

  /** Changes the jobs in bounded steps. After an error or an abort, call it again to continue. */
  async run(options: BulkOptions = {}): Promise<Changed> {
    checkOptions("a bulk action", options, ["onProgress", "signal"]);
    checkType("onProgress", options.onProgress, "function");
    while (this.#cursor) {
      const { changed, skipped, next } = await this.#step(this.#cursor, options.signal);
      this.#sums.changed += changed;
      this.#sums.skipped += skipped;
      this.#cursor = next;
      await options.onProgress?.({ ...this.#sums, total: this.total });
    }
    return { ...this.#sums };
  }
}

/** Changes any number of jobs by their ids, in order. */
export async function changeJobs(
  transport: Transport,
  queue: string,
  action: JobAction,
  ids: readonly number[],
  signal: AbortSignal | undefined,
): Promise<Changed> {
  checkOneOf("the action", action ?? "", ACTIONS);
  if (!Array.isArray(ids)) throw invalid(`the ids must be an array, but are ${show(ids)}`);
  for (const id of ids) checkInteger("the id of a job", id ?? Number.NaN);
  // Without a cursor, a repeated request would retry a job that has failed again meanwhile, or stop its next attempt.
  const effect = action === "retry" || action === "requeue" ? "once" : "idempotent";
  const sums = { changed: 0, skipped: 0 };
  for (let at = 0; at < ids.length; at += CHANGE_MAX) {
    const body = { action, jobs: ids.slice(at, at + CHANGE_MAX) };
    const { changed, skipped } = await step(transport, queue, { body, effect, signal });
    sums.changed += changed;
    sums.skipped += skipped;
  }
  return sums;
}

function step(transport: Transport, queue: string, rest: Partial<Request>): Promise<Wire["ChangedJobs"]> {
  const path = `/queues/${segment("queue", queue)}/job-actions`;
  return transport.request({ ...rest, action: `changing jobs of queue ${show(queue)}`, method: "POST", path });
}
