import { type CallOptions, show } from "../arguments.js";
import { hasCode, invalid } from "../errors.js";
import { JobHandle, type WaitOptions } from "../job-handle.js";
import { type Dependency, failureOf, hasFailed, type JobInfo, type JobState, readDependencies } from "../jobs/info.js";
import type { JobRef } from "../jobs/relations.js";
import { changeJobs } from "../jobs/search.js";
import type { Transport } from "../transport/transport.js";
import { continuedAs, ResultReader } from "./results.js";

/** How many jobs have their dependencies read at once. */
const READS_MAX = 16;

/** The numbers of a flow's jobs, without barriers. Steps before an ended one count only while its queue keeps results. */
export interface FlowProgress {
  /** The state of its last job, which is `waiting` until all others are done. */
  state: JobState;
  /** The jobs that have been sent. */
  total: number;
  acked: number;
  running: number;
  /** The jobs that are dead-lettered, cancelled, expired or deleted. */
  failed: number;
}

interface Vertex extends Pick<Dependency, "queue" | "id" | "state" | "wait"> {
  dependencies: Vertex[];
  dependents: number;
}

interface Batch {
  queue: string;
  ids: number[];
}

export function parseFlowId(id: string): JobRef {
  const [, queue, job] = /^(.+):(\d+)$/.exec(id) ?? [];
  if (queue === undefined) throw invalid(`the id of a flow must be "QUEUE:JOB", but is ${show(id)}`);
  return { queue, id: Number(job) };
}

/** Follows a flow from any process. Its methods throw {@link JobForgottenError} once its last job has no record. */
export class FlowHandle<Result = unknown> {
  /** `QUEUE:JOB` of its last job. `Tasks.flow` turns it into a handle again. */
  readonly id: string;
  /** Its last job, which other jobs can depend on. */
  readonly job: JobHandle;
  readonly #transport: Transport;
  /** The jobs of a `cancel` that has not finished. */
  #cancelling: Batch[] | undefined;

  /** @internal */
  constructor(transport: Transport, { queue, id }: JobRef) {
    this.id = `${queue}:${id}`;
    this.job = new JobHandle(transport, queue, id, (result) => result);
    this.#transport = transport;
  }

  /**
   * Waits for the flow, and returns the result of its last step, or those of its last group.
   *
   * @throws {@link JobError} of the job that has failed, as soon as one stops the flow. Under the policy `wait`, retry
   * that `job` and call this again. It is a {@link JobPendingError} after `timeoutMs`.
   */
  async result(options: WaitOptions = {}): Promise<Result> {
    const reader = new ResultReader(this.#transport, options);
    return (await reader.value(await reader.acked(this.job))) as Result;
  }

  /** Like `result` for a flow that ends in a group, but holds only one page of its results in memory. */
  async *results<Item>(
    this: FlowHandle<readonly Item[]>,
    options: WaitOptions = {},
  ): AsyncGenerator<Item, void, undefined> {
    const reader = new ResultReader(this.#transport, options);
    yield* reader.items(await reader.acked(this.job)) as AsyncGenerator<Item, void, undefined>;
  }

  /**
   * Counts the flow's jobs, and those of the flows that they have returned. That reads their results, with a request
   * for each job that has dependencies and for each 500 members.
   * `job.info()` has the counts of the last job's own dependencies in one request.
   */
  async progress({ signal }: CallOptions = {}): Promise<FlowProgress> {
    const [last, all] = await this.#walk(signal);
    const progress = { state: last.state, total: 0, acked: 0, running: 0, failed: 0 };
    for (const { state, wait } of all) {
      if (wait?.isBarrier) continue;
      progress.total++;
      if (state === "acked") progress.acked++;
      else if (state === "in_flight") progress.running++;
      else if (hasFailed(state)) progress.failed++;
    }
    return progress;
  }

  /**
   * Cancels each job that has not ended, even a running one. It needs `manage` on their queues. After an error, call it
   * again on the same handle, because a queue that keeps no results forgets what its cancelled jobs have waited for.
   */
  async cancel({ signal }: CallOptions = {}): Promise<void> {
    this.#cancelling ??= inOrderOfCancellation((await this.#walk(signal))[0]);
    for (const { queue, ids } of this.#cancelling) await changeJobs(this.#transport, queue, "cancel", ids, signal);
    this.#cancelling = undefined;
  }

  /** Reads all jobs. A flow that a job has returned counts as its dependency. */
  async #walk(signal: AbortSignal | undefined): Promise<[last: Vertex, all: Iterable<Vertex>]> {
    const all = new Map<number, Vertex>();
    const reads: (() => Promise<void>)[] = [];
    const add = ({ queue, id, state, wait, result }: Dependency | JobInfo): Vertex => {
      const job: Vertex = { queue, id, state, wait, dependencies: [], dependents: 0 };
      const next = continuedAs(result);
      all.set(id, job);
      if (queue && wait) reads.push(() => read(job));
      if (next) reads.push(async () => link(job, await new FlowHandle(this.#transport, next).job.info({ signal })));
      return job;
    };
    const link = (job: Vertex, found: Dependency | JobInfo) => {
      const dependency = all.get(found.id) ?? add(found);
      dependency.dependents++;
      job.dependencies.push(dependency);
    };
    const read = async (job: Vertex) => {
      try {
        for await (const found of readDependencies(this.#transport, job as JobRef, true, signal)) link(job, found);
      } catch (error) {
        // The job has ended meanwhile, and its queue has no record of it.
        if (!hasCode(error, "wrong_job_state")) throw error;
      }
    };
    const info = await this.job.info({ signal });
    if (info.state === "forgotten") throw failureOf(info);
    const last = add(info);
    while (reads.length > 0) await Promise.all(reads.splice(-READS_MAX).map((start) => start()));
    return [last, all.values()];
  }
}

/** Lists the jobs that have not ended, each after all of its dependents, or else the policy `run` would start those. */
function inOrderOfCancellation(last: Vertex): Batch[] {
  const batches: Batch[] = [];
  for (let level = [last]; level.length > 0; ) {
    const pending = level.filter(({ state }) => state !== "acked" && !hasFailed(state));
    for (const queue of new Set(pending.flatMap((job) => job.queue ?? []))) {
      batches.push({ queue, ids: pending.flatMap((job) => (job.queue === queue ? job.id : [])) });
    }
    level = level.flatMap((job) => job.dependencies).filter((job) => --job.dependents === 0);
  }
  return batches;
}
