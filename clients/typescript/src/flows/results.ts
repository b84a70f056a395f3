// Reads the results of tasks and flows. docs/reference/tasks.md has the format, which all languages share.

import { hasCode, JobError, JobPendingError, NotFoundError, PermissionDeniedError } from "../errors.js";
import { JobHandle, type WaitOptions, withDeadline } from "../job-handle.js";
import {
  type Dependency,
  dependenciesGone,
  failureOf,
  GATE_TASK,
  hasFailed,
  type JobInfo,
  nameOf,
  readDependencies,
} from "../jobs/info.js";
import type { JobRef } from "../jobs/relations.js";
import type { Content } from "../payload.js";
import type { Transport } from "../transport/transport.js";

/** The start of a result that stands for that of another job. */
const CONTINUATION = ' {"continued_as":';
/** How often a wait for a flow looks for a dead letter that holds it up, in milliseconds. */
const CHECK_MS = 1000;
const UNSENT = "the flow was not sent completely within its expectTimeoutMs, so it has not started";

type Outcome = Dependency | JobInfo;

/** The result of a task that has returned the handle of a flow. */
export const continuation = ({ queue, id }: JobRef) => `${CONTINUATION}${JSON.stringify({ queue, id })}}`;

const isStoppedByFailure = ({ wait }: Outcome) => !!wait && wait.failed > 0 && wait.onFailure !== "run";

/** Reads under one deadline and signal. */
export class ResultReader {
  readonly #transport: Transport;
  readonly #options: WaitOptions;
  readonly #left: () => WaitOptions;

  constructor(transport: Transport, options: WaitOptions) {
    this.#transport = transport;
    this.#options = options;
    this.#left = withDeadline(options);
  }

  /** Waits until a job is acked. It throws as soon as the job, or one that it waits for, has failed. */
  async acked(last: JobRef): Promise<JobInfo> {
    for (;;) {
      const { timeoutMs = Number.POSITIVE_INFINITY, signal } = this.#left();
      const polled = await this.#handle(last)
        .wait({ timeoutMs: Math.min(timeoutMs, CHECK_MS), signal })
        .catch((error) => {
          if (error instanceof JobPendingError) return error.job;
          throw error;
        });
      // A long poll has no details, which tell a barrier from a job without a result.
      const job = polled.result || timeoutMs === 0 ? polled : await this.#handle(polled).info({ signal });
      if (job.state === "acked") return job;
      const failure = job.replacedBy ? undefined : await this.#failure(job);
      if (failure) throw failure;
      if (timeoutMs <= CHECK_MS)
        throw new JobPendingError(`${nameOf(job)} is still ${job.state} after ${this.#options.timeoutMs} ms`, job);
    }
  }

  /** Returns a task's decoded result, or those of a barrier's members. */
  async value(given: Outcome): Promise<unknown> {
    const job = await this.#resolve(given);
    return job.wait?.isBarrier ? toArray(this.members(job as JobRef)) : (job.result?.json() ?? null);
  }

  /** Yields the items of a job's value. Those of a barrier are read in pages. */
  async *items(given: Outcome): AsyncGenerator<unknown, void, undefined> {
    const job = await this.#resolve(given);
    const value = job.result?.json();
    if (job.wait?.isBarrier) yield* this.members(job as JobRef);
    else if (Array.isArray(value)) yield* value;
    else throw new TypeError(`the result of ${nameOf(job as JobRef)} is not an array, so it cannot be iterated`);
  }

  /** Yields the values of the group that `join` has waited for. */
  async *members(join: JobRef): AsyncGenerator<unknown, void, undefined> {
    let isEmpty = true;
    for await (const job of readDependencies(this.#transport, join, true, this.#options.signal)) {
      isEmpty = false;
      // An older job is the step before an empty group.
      if (job.id > join.id) yield this.value(job);
    }
    if (!isEmpty) return;
    // A job that was redriven to another queue has lost its dependencies, and must not pass for an empty group.
    const { ended, wait } = await this.#handle(join).info(this.#options);
    if (!ended && !wait) throw dependenciesGone(join);
  }

  /** Returns the step before `job`. */
  async previous(job: JobRef): Promise<Dependency> {
    for await (const first of readDependencies(this.#transport, job, true, this.#options.signal)) return first;
    throw dependenciesGone(job);
  }

  /** Waits for the flows that the dependencies of `job` have returned. A failed one throws, unless its policy is `run`. */
  async awaitContinuations(job: JobRef): Promise<void> {
    for await (const dependency of readDependencies(this.#transport, job, true, this.#options.signal)) {
      if (dependency.state !== "acked") continue;
      try {
        const last = await this.#resolve(dependency);
        if (last.wait?.isBarrier) await this.awaitContinuations(last as JobRef);
      } catch (error) {
        if (!(error instanceof JobError) || error instanceof JobPendingError) throw error;
        if ((await this.#handle(job).info(this.#options)).wait?.onFailure !== "run") throw error;
      }
    }
  }

  /** Like `value`, for the result of a task. */
  async decode(result: Content): Promise<unknown> {
    const next = continuedAs(result);
    return next ? this.value(await this.acked(next)) : result.json();
  }

  /** Returns the acked job that has the value of `job`. */
  async #resolve(job: Outcome, seen = new Set<number>()): Promise<Outcome> {
    if (hasFailed(job.state)) throw failureOf(await this.#describe(job));
    // Under the policy `run`, a failed dependency may have been retried since.
    const next = job.state === "acked" ? continuedAs(job.result) : (job as JobRef);
    if (!next) return job;
    const last = await this.acked(next);
    // The calls that unique jobs have returned can be merged into each other.
    if (seen.has(next.id))
      throw new JobError(`${nameOf(last)} has no result, because its continuations lead back to it`, last);
    return this.#resolve(last, seen.add(next.id));
  }

  /** Returns the error of the job with which a failure began, if `job` has failed or is held up by one. */
  async #failure(job: Outcome): Promise<JobError | undefined> {
    if (job.queue && job.state !== "cancelled" && isStoppedByFailure(job)) {
      try {
        const continued: JobRef[] = [];
        const { signal } = this.#options;
        for await (const dependency of readDependencies(this.#transport, job as JobRef, false, signal, true)) {
          const failure = await this.#failure(dependency);
          if (failure) return failure;
          const next = knownContinuation(dependency);
          if (next) continued.push(next);
        }
        for (const next of continued) {
          const last = await this.#lastContinuation(next);
          const failure = last && (await this.#failure(last));
          if (failure) return failure;
        }
      } catch (error) {
        if (!hasFailed(job.state) || !hasCode(error, "wrong_job_state", "no_such_job")) throw error;
      }
    }
    if (!hasFailed(job.state)) return undefined;
    const details = await this.#describe(job);
    return failureOf(job.task === GATE_TASK ? { ...details, error: UNSENT } : details);
  }

  /** Returns the job that stands for `job` now, if the caller may read it. */
  async #lastContinuation(job: JobRef, seen = new Set<number>()): Promise<JobInfo | undefined> {
    const info = await this.#handle(job).info(this.#options).catch(ignoreDenial);
    const next = info && knownContinuation(info);
    return next && !seen.has(next.id) ? this.#lastContinuation(next, seen.add(next.id)) : info;
  }

  /** Adds the details to a failed dependency, if the caller can still read them. */
  async #describe(job: Outcome): Promise<JobInfo> {
    if ("ended" in job) return job;
    const { id, state, error, task } = job;
    const known = { id, state, error, task, queue: job.queue ?? "", ended: true, attempts: 0 } as JobInfo;
    const details = await this.#handle(known)
      .info(this.#options)
      .catch(() => known);
    return details.state === state ? details : known;
  }

  #handle({ queue, id }: JobRef): JobHandle {
    return new JobHandle(this.#transport, queue, id, (result) => result);
  }
}

/** Returns the job whose value a result stands for, if it does. */
function continuedAs(result: Content | undefined): JobRef | undefined {
  const next = pointerIn(result);
  if (next !== null) return next;
  throw new NotFoundError("the task was continued by a job whose id is not known", { code: "no_such_job" });
}

/** Returns the job with which one has continued, if it has, and that is known. */
export const knownContinuation = ({ result }: Outcome) => pointerIn(result) ?? undefined;

function pointerIn(result: Content | undefined): JobRef | null | undefined {
  if (!result?.text().startsWith(CONTINUATION)) return undefined;
  return result.json<{ continued_as: JobRef | null }>().continued_as;
}

/** Throws an error again, unless it says that the caller may not read a job. */
export function ignoreDenial(error: unknown): undefined {
  if (!(error instanceof NotFoundError || error instanceof PermissionDeniedError)) throw error;
}

export function decodeResult<Result>(result: Content, transport: Transport, options: WaitOptions): Promise<Result> {
  return new ResultReader(transport, options).decode(result) as Promise<Result>;
}

export async function toArray<T>(items: AsyncIterable<T>): Promise<T[]> {
  const all = [];
  for await (const item of items) all.push(item);
  return all;
}
