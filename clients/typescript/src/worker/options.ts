import { checkInteger, checkName, checkOptions, checkType, show, TIMER_MS_MAX } from "../arguments.js";
import { invalid } from "../errors.js";
import { utf8Length } from "../payload.js";
import type { Job } from "./job.js";
import { PREFETCH_MAX } from "./scheduler.js";

export const KILL_AFTER_MS = 5000;
export const WEIGHT_MAX = 1000;
const BUILD_BYTES_MAX = 255;

/** Options of a worker. */
export interface WorkerOptions {
  /** The most jobs that run at once, over all queues. Default: 1. */
  concurrency?: number | undefined;
  /** Each queue's share of the starts while several have a backlog, from 1 to 1000. One that is omitted has 1. */
  weights?: Record<string, number> | undefined;
  /** The signal of a job that runs longer aborts. Its attempt fails when its handler has ended. Default: no limit. */
  jobTimeoutMs?: number | undefined;
  /**
   * How long running jobs may continue after `stop`. Their signals then abort, and each returns to its queue without
   * spending an attempt when its handler has ended. Default: no limit.
   */
  shutdownTimeoutMs?: number | undefined;
  /**
   * How long a job may continue after its signal has aborted. Its subprocesses are then killed. A handler that still
   * runs is hung: `restante-worker` replaces its process, and any other worker fails `health`. Default: 5,000.
   */
  killAfterMs?: number | undefined;
  /**
   * Identifies the worker's code. A job that it declines is not offered to workers of the same build. Default: for
   * tasks, a hash of their definitions and the release; otherwise each worker is a build of its own.
   */
  build?: string | undefined;
  /**
   * How long a lease lasts between extensions. A handler must not block the event loop for two thirds of it. Default:
   * the queue's setting.
   */
  leaseMs?: number | undefined;
  /** The worker stops after starting this many jobs. */
  maxJobs?: number | undefined;
  /** The name under which the console lists the worker, beside its host and pid. */
  name?: string | undefined;
  /** The registered client that the messages of `Job.ackAndSend` are from. Default: `anonymous`. */
  sender?: string | undefined;
  /** Stops the worker, like `stop`. */
  signal?: AbortSignal | undefined;
  /** Told of each error that fails an attempt or dead-letters a job. Default: the client's logger gets a warning. */
  onError?: ((error: unknown, job: Job) => unknown) | undefined;
}

const OPTIONS = [
  "concurrency",
  "jobTimeoutMs",
  "shutdownTimeoutMs",
  "killAfterMs",
  "weights",
  "build",
  "leaseMs",
  "maxJobs",
  "name",
  "sender",
  "signal",
  "onError",
];

export function checkWorkerOptions(options: WorkerOptions, queues: string[]): void {
  checkOptions("a worker", options, OPTIONS);
  const { name, sender, build, weights = {} } = options;
  checkInteger("concurrency", options.concurrency, 1, PREFETCH_MAX);
  checkInteger("maxJobs", options.maxJobs, 1);
  checkInteger("jobTimeoutMs", options.jobTimeoutMs, 1);
  checkInteger("shutdownTimeoutMs", options.shutdownTimeoutMs, 0, TIMER_MS_MAX);
  checkInteger("killAfterMs", options.killAfterMs, 0, TIMER_MS_MAX);
  checkInteger("leaseMs", options.leaseMs, 1);
  checkType("onError", options.onError, "function");
  if (name !== undefined) checkName("worker", name);
  if (sender !== undefined) checkName("client", sender);
  if (build !== undefined && utf8Length(checkName("build", build)) > BUILD_BYTES_MAX) {
    throw invalid(`build must have at most ${BUILD_BYTES_MAX} bytes`);
  }
  if (typeof weights !== "object" || !weights) throw invalid(`weights must be an object, but is ${show(weights)}`);
  for (const [queue, weight] of Object.entries(weights)) {
    if (!queues.includes(queue)) throw invalid(`weights names queue ${show(queue)}, which the worker does not serve`);
    checkInteger(`the weight of queue ${show(queue)}`, weight, 1, WEIGHT_MAX);
  }
}
