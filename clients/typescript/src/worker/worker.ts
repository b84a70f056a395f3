import { checkInteger, checkName, checkOptions, show, TIMER_MS_MAX } from "../arguments.js";
import { deferred, ignore, onAbort } from "../async.js";
import { invalid } from "../errors.js";
import type { Transport } from "../transport/transport.js";
import { Consumer } from "./consumer.js";
import { type Handler, Job, type Run } from "./job.js";
import { Lane, PREFETCH_MAX, Scheduler } from "./scheduler.js";
import { completion, failure, RELEASE, retry, type Settlement } from "./verdicts.js";

/** The period of the one timer that serves all jobs, in milliseconds. */
const TICK_MS = 25;
/** Jobs that never await I/O yield to the event loop after this many milliseconds, so that leases are extended. */
const TURN_MS = 10;

/** Options of a {@link Worker}. */
export interface WorkerOptions {
  /** The most jobs that run at once, over all queues. Default: 1. */
  concurrency?: number | undefined;
  /** A job that runs longer fails its attempt, and its signal aborts. Default: no limit. */
  jobTimeoutMs?: number | undefined;
  /**
   * How long running jobs may continue after `stop`. Their signals then abort, and they return to their queues without
   * spending an attempt. Default: no limit.
   */
  shutdownTimeoutMs?: number | undefined;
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
  "leaseMs",
  "maxJobs",
  "name",
  "sender",
  "signal",
  "onError",
];

/**
 * Runs the jobs of one or more queues under one limit on concurrency.
 *
 * - It extends the leases of running jobs, and keeps them when it moves to another server.
 * - It never runs two jobs of a queue with the same id or key at once, even if a lease is lost and the job is
 *   redelivered while its first handler continues.
 * - It runs no job of another queue beside a {@link Job.suspect}, so a second crash is blamed on the right job.
 * - It leases only as many jobs as it can start, and prefetches more only while they take less than 10 ms each. A job
 *   that has not started within 250 ms goes back to its queue, which counts neither an attempt nor a delivery.
 */
export class Worker {
  readonly #transport: Transport;
  readonly #options: WorkerOptions;
  readonly #prepare: (signal: AbortSignal) => Promise<unknown>;
  readonly #scheduler: Scheduler;
  readonly #stopping = new AbortController();
  readonly #started = deferred();
  /** Resolved when the worker has stopped, and waits for no handler. */
  readonly #drained = deferred();
  #finished: Promise<void> | undefined;
  #isStarted = false;
  #isClosed = false;
  readonly #errors: unknown[] = [];
  #ticker: ReturnType<typeof setInterval> | undefined;
  #shutdownAt = Number.POSITIVE_INFINITY;
  /** When the worker began to start jobs in this turn of the event loop, if it has. */
  #turnStarted: number | undefined;
  /** More jobs might have started in this turn. */
  #wasCutShort = false;

  /** @internal */
  constructor(
    transport: Transport,
    handlers: Record<string, Handler>,
    options: WorkerOptions,
    prepare: (signal: AbortSignal) => Promise<unknown> = async () => {},
  ) {
    checkOptions("a worker", options, OPTIONS);
    const { concurrency = 1, maxJobs, jobTimeoutMs, leaseMs, name, sender } = options;
    checkInteger("concurrency", concurrency, 1, PREFETCH_MAX);
    checkInteger("maxJobs", maxJobs, 1);
    checkInteger("jobTimeoutMs", jobTimeoutMs, 1);
    checkInteger("shutdownTimeoutMs", options.shutdownTimeoutMs, 0, TIMER_MS_MAX);
    checkInteger("leaseMs", leaseMs, 1);
    if (name !== undefined) checkName("worker", name);
    if (sender !== undefined) checkName("client", sender);
    const entries = typeof handlers === "object" ? Object.entries(handlers ?? {}) : [];
    if (entries.length === 0) throw invalid("a worker needs the handler of at least one queue, as { queue: handler }");

    const query = { ...transport.platform.label(), name, lease_ms: leaseMs, shares_process: entries.length > 1 };
    const changed = () => this.#advance();
    const failed = (error: unknown) => {
      this.#errors.push(error);
      this.stop();
    };
    const lanes = entries.map(([queue, handler]) => {
      if (typeof handler !== "function") throw invalid(`the handler of queue ${show(queue)} must be a function`);
      const consumer = new Consumer(transport, queue, query, { changed, failed });
      return new Lane({ transport, consumer, sender, changed }, handler);
    });
    this.#scheduler = new Scheduler(lanes, concurrency, maxJobs ?? Number.POSITIVE_INFINITY, jobTimeoutMs);
    this.#transport = transport;
    this.#options = options;
    this.#prepare = prepare;
  }

  /** The number of handlers that are running. */
  get running(): number {
    return this.#scheduler.running;
  }

  /**
   * Runs jobs until the worker is stopped. It resolves when the running jobs have ended and their acks are confirmed.
   * Further calls return the same promise.
   *
   * @throws {@link NotFoundError} if a queue is missing or gets deleted, and likewise for other permanent errors.
   * @throws {@link UnavailableError} if the cluster cannot be reached within the client's `timeoutMs` at the start.
   * Later outages are waited out.
   */
  run(): Promise<void> {
    this.#finished ??= this.#run();
    return this.#finished;
  }

  /** Like `run`, but resolves as soon as the worker consumes its queues. An error that ends it later is logged. */
  async start(): Promise<void> {
    this.run().catch((error) => this.#isStarted && this.#transport.warn(`a worker has ended: ${error}`));
    await this.#started.promise;
  }

  /** Starts no more jobs, and at once gives back those that have not started. Await `run` for the running ones. */
  stop(): void {
    if (this.#stopping.signal.aborted) return;
    this.#stopping.abort();
    this.#scheduler.toStart = 0;
    this.#shutdownAt = performance.now() + (this.#options.shutdownTimeoutMs ?? Number.POSITIVE_INFINITY);
    this.#advance();
  }

  async #run(): Promise<void> {
    this.#transport.trustAddresses();
    const consumers = this.#scheduler.lanes.map((lane) => lane.source.consumer);
    const { signal } = this.#stopping;
    const close = () => {
      this.stop();
      return this.run().catch(ignore);
    };
    const fail = (error: unknown) => {
      if (!signal.aborted) this.#errors.push(error);
      this.stop();
    };
    const forget = onAbort(this.#options.signal, () => this.stop());
    this.#transport.resources.add(close);

    await this.#prepare(signal).catch(fail);
    await Promise.all(consumers.map((consumer) => consumer.start(signal).catch(fail)));
    this.#isStarted = this.#errors.length === 0;
    if (this.#isStarted) this.#started.resolve();
    else this.#started.reject(this.#errors[0]);
    this.#advance();

    await this.#drained.promise;
    await Promise.all(consumers.map((consumer) => consumer.close().catch((error) => this.#errors.push(error))));
    this.#isClosed = true;
    clearInterval(this.#ticker);
    forget();
    this.#transport.resources.delete(close);
    if (this.#errors.length > 0) throw this.#errors[0];
  }

  /** Starts the jobs that can start. All other work is done once per turn of the event loop, in `#review`. */
  #advance(): void {
    if (this.#isClosed) return;
    let now = performance.now();
    if (this.#turnStarted === undefined) {
      this.#turnStarted = now;
      this.#transport.platform.defer(() => this.#review());
    }
    for (; now - this.#turnStarted < TURN_MS; now = performance.now()) {
      const next = this.#isStarted && this.#scheduler.next(now);
      if (!next) return;
      void this.#handle(...next);
    }
    this.#wasCutShort = true;
  }

  #review(): void {
    const scheduler = this.#scheduler;
    this.#turnStarted = undefined;
    if (this.#isClosed) return;
    scheduler.updateLimits();
    for (const lane of scheduler.lanes) lane.source.consumer.transmit();
    if (scheduler.isBusy) {
      this.#ticker ??= setInterval(() => this.#tick(), TICK_MS);
    } else {
      clearInterval(this.#ticker);
      this.#ticker = undefined;
    }
    const isAbandoned = (run: Run) => run.isAbandoned;
    if (scheduler.toStart === 0 && scheduler.lanes.every((lane) => [...lane.runs.values()].every(isAbandoned))) {
      this.#drained.resolve();
    }
    if (this.#wasCutShort) {
      this.#wasCutShort = false;
      this.#advance();
    }
  }

  #tick(): void {
    const now = performance.now();
    for (const lane of this.#scheduler.lanes) {
      if (now >= this.#shutdownAt) lane.source.consumer.leases.isAbandoning = true;
      for (const run of lane.runs.values()) {
        if (now >= this.#shutdownAt) {
          run.settle(RELEASE);
          run.abandon("shutdown", "has outlasted the shutdown of its worker");
        } else if (run.timeoutMs !== undefined && now >= run.started + run.timeoutMs && !run.sending) {
          this.#timeOut(run);
        }
      }
    }
    this.#scheduler.tick(now);
    this.#advance();
  }

  #timeOut(run: Run): void {
    const reason = `timed out after ${run.timeoutMs} ms`;
    const wasSettled = run.isSettled;
    run.timeoutMs = undefined;
    run.settle(retry(reason));
    run.abandon("timed_out", reason);
    if (!wasSettled) void this.#report(run, run.interruption, reason);
  }

  async #handle(lane: Lane, run: Run): Promise<void> {
    let settlement: Settlement;
    try {
      settlement = completion(await lane.handler(new Job(run), run));
    } catch (error) {
      // Even a handler that throws at once ends in a later microtask, so that `#advance` is not entered again.
      await undefined;
      settlement = failure(error);
      if (typeof settlement.reason === "string" && !run.interruption) void this.#report(run, error, settlement.reason);
    }
    // The handler has not awaited its ack-and-send.
    if (run.sending) settlement = await run.sending.then(() => settlement, failure);
    run.settle(settlement);
    this.#scheduler.finish(performance.now(), lane, run);
    this.#advance();
  }

  async #report(run: Run, error: unknown, reason: string): Promise<void> {
    try {
      if (this.#options.onError) await this.#options.onError(error, new Job(run));
      else this.#transport.warn(`attempt ${run.lease.message.attempt} of ${run.name} has failed: ${reason}`);
    } catch (error) {
      this.#transport.warn(`onError has failed: ${error}`);
    }
  }
}
