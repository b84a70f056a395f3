import { show } from "../arguments.js";
import { abortable, deferred, ignore, onAbort } from "../async.js";
import { invalid } from "../errors.js";
import type { LogLevel, Query, Transport } from "../transport/transport.js";
import { Consumer } from "./consumer.js";
import { type Handler, Job, type Run } from "./job.js";
import type { Lease } from "./leases.js";
import { checkWorkerOptions, KILL_AFTER_MS, type WorkerOptions } from "./options.js";
import { type JobPolicy, judge } from "./policy.js";
import { Lane, Scheduler } from "./scheduler.js";
import { SlowJobs } from "./slow-jobs.js";
import { retryStart } from "./startup.js";
import type { Controls, Supervision } from "./supervision.js";
import { completion, giveUp, isFailure, type Settlement } from "./verdicts.js";

/** The period of the one timer that serves all jobs, in milliseconds. */
const TICK_MS = 25;
/** Jobs that never await I/O yield to the event loop after this many milliseconds, so that leases are extended. */
const TURN_MS = 10;

/** How long a handler may take to notice that its subprocesses were killed, in milliseconds. */
const REAP_MS = 1000;
/** A deploy can decline thousands of jobs, so only one is logged in this many milliseconds. */
const DECLINE_LOG_MS = 10_000;
const NO_POLICY: JobPolicy = {};

/** The state of a worker, for a liveness and a readiness probe. */
export interface WorkerHealth {
  /** False if the worker has ended or a handler is hung, which a restart cures. An outage does not affect it. */
  live: boolean;
  /** Whether the worker is live, is not stopping, and is connected to all of its queues. */
  ready: boolean;
}

/** @internal What tasks add to a worker. */
export interface Extension {
  /** Runs before the first job. What it passes to `defer` runs after the last one, in reverse order. */
  prepare?(signal: AbortSignal, defer: (cleanUp: () => unknown) => void): Promise<void>;
  /** The settlement for a handler that has returned `result`. */
  complete?(result: unknown, run: Run): Settlement;
  policyOf?(lease: Lease): JobPolicy | undefined;
  tasks?: string[];
}

/**
 * Runs the jobs of one or more queues under one limit on concurrency.
 *
 * - It extends the leases of running jobs, and keeps them when it moves to another server.
 * - A job that it stops keeps its lease until the handler and its subprocesses have ended.
 * - It never runs two jobs of a queue with the same id or key at once, even if a lease is lost and the job is
 *   redelivered while its first handler continues.
 * - It logs a job that runs unusually long without a {@link Job.progress}.
 * - It runs no job of another queue beside a {@link Job.suspect}, so another crash is blamed on the right job.
 * - It leases only as many jobs as it can start, and prefetches more only while they take less than 10 ms each. A job
 *   that has not started within 250 ms goes back to its queue, which counts neither an attempt nor a delivery.
 */
export class Worker {
  readonly #transport: Transport;
  readonly #options: WorkerOptions;
  readonly #extension: Extension;
  readonly #query: Query;
  #supervision: Supervision | undefined;
  readonly #scheduler: Scheduler;
  readonly #slowJobs = new SlowJobs();
  readonly #stopping = new AbortController();
  readonly #started = deferred();
  /** Resolved when the worker has stopped, and waits for no handler. */
  readonly #drained = deferred();
  #finished: Promise<void> | undefined;
  #isStarted = false;
  /** It starts no more jobs. */
  #isRetiring = false;
  #isClosed = false;
  #forgetExit = ignore;
  #logsDeclineFrom = 0;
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
    extension: Extension = {},
  ) {
    const entries = typeof handlers === "object" ? Object.entries(handlers ?? {}) : [];
    if (entries.length === 0) throw invalid("a worker needs the handler of at least one queue, as { queue: handler }");

    checkWorkerOptions(options, Object.keys(handlers));
    const { concurrency = 1, maxJobs, jobTimeoutMs, leaseMs, name, sender } = options;
    const weights = new Map(Object.entries(options.weights ?? {}));

    const label = { ...transport.platform.label(), name };
    const shares_process = entries.length > 1;
    this.#query = { ...label, lease_ms: leaseMs, shares_process, confirms_stops: true, linger_acks: true };
    const policyOf = (lease: Lease) => extension.policyOf?.(lease) ?? NO_POLICY;
    const changed = () => this.#advance();
    const failed = (error: unknown) => {
      this.#errors.push(error);
      this.stop();
    };
    const lanes = entries.map(([queue, handler]) => {
      if (typeof handler !== "function") throw invalid(`the handler of queue ${show(queue)} must be a function`);
      const consumer = new Consumer(transport, queue, this.#query, { changed, failed });
      return new Lane({ transport, consumer, sender, policyOf }, handler, weights.get(queue) ?? 1);
    });
    this.#scheduler = new Scheduler(
      lanes,
      concurrency,
      maxJobs ?? Number.POSITIVE_INFINITY,
      jobTimeoutMs,
      weights.size > 0,
    );
    this.#transport = transport;
    this.#options = options;
    this.#extension = extension;
  }

  /** The number of handlers that are running. */
  get running(): number {
    return this.#scheduler.running;
  }

  /** Returns the worker's state, without contacting the cluster. */
  health(): WorkerHealth {
    const live = !this.#isClosed && !this.#runs().some((run) => run.isHung);
    return { live, ready: live && this.#isAttached() && !this.#isRetiring };
  }

  /**
   * Runs jobs until the worker is stopped. It resolves when the running jobs have ended and their acks are confirmed.
   * Further calls return the same promise.
   *
   * It does not wait for a hung handler. That job keeps its lease until the handler ends or the process exits.
   *
   * @throws {@link NotFoundError} if a queue is missing or gets deleted, and likewise for other permanent errors.
   * @throws {@link UnavailableError} if TLS fails at the start. Outages are logged and waited out, also at the start.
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
    this.#shutdownAt = performance.now() + (this.#options.shutdownTimeoutMs ?? Number.POSITIVE_INFINITY);
    this.#retire();
  }

  /** @internal Puts the worker under `restante-worker`, before it runs. */
  supervise(supervision: Supervision): Controls {
    if (this.#finished) throw invalid("the worker is already running; leave that to restante-worker");
    this.#supervision = supervision;
    for (const lane of this.#scheduler.lanes) lane.source.supervision = supervision;
    return {
      transport: this.#transport,
      query: this.#query,
      queues: this.#scheduler.lanes.map((lane) => lane.source.consumer.queue),
      tasks: this.#extension.tasks ?? [],
      isAttached: () => this.#isAttached(),
      unconfirmed: () => this.#scheduler.lanes.flatMap((lane) => lane.source.consumer.leases.unconfirmed),
      retire: () => this.#retire(),
      interrupt: () => {
        this.stop();
        this.#shutdownAt = 0;
      },
      leaveSlots: (count) => {
        this.#scheduler.concurrency = Math.max((this.#options.concurrency ?? 1) - count, 0);
        this.#advance();
      },
    };
  }

  #retire(): void {
    if (this.#isRetiring) return;
    this.#isRetiring = true;
    this.#scheduler.toStart = 0;
    this.#supervision?.retiring();
    this.#advance();
  }

  #isAttached(): boolean {
    return this.#scheduler.lanes.every((lane) => lane.source.consumer.isAttached);
  }

  #runs(): Run[] {
    return this.#scheduler.lanes.flatMap((lane) => [...lane.runs.values()]);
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

    const cleanUps: (() => unknown)[] = [];
    await this.#extension.prepare?.(signal, (cleanUp) => cleanUps.unshift(cleanUp)).catch(fail);
    if (this.#supervision && !signal.aborted) await abortable(this.#supervision.prepared(), signal).catch(fail);
    await Promise.all(consumers.map((it) => retryStart(this.#transport, signal, () => it.start(signal)).catch(fail)));
    this.#isStarted = this.#errors.length === 0;
    if (!signal.aborted) this.#supervision?.attached();
    if (this.#isStarted) this.#started.resolve();
    else this.#started.reject(this.#errors[0]);
    this.#advance();

    await this.#drained.promise;
    await Promise.all(consumers.map((consumer) => consumer.close().catch((error) => this.#errors.push(error))));
    this.#isClosed = true;
    this.#ticker?.unref?.();
    if (this.running > 0) this.#forgetExit = this.#transport.platform.onTermination(() => this.#settleHung());
    forget();
    // A cleanup may close the client, which must then not wait for this worker.
    this.#transport.resources.delete(close);
    for (const cleanUp of cleanUps) await cleanUp();
    if (this.#errors.length > 0) throw this.#errors[0];
  }

  /** Settles the jobs of hung handlers, which end with the process. A supervisor does that after it has killed it. */
  #settleHung(): void {
    if (this.#supervision?.isAlive()) return;
    for (const run of this.#runs()) {
      run.subprocesses?.kill();
      if (run.outcome) run.settle(run.outcome);
    }
    for (const lane of this.#scheduler.lanes) lane.source.consumer.transmitLast();
  }

  /** Starts the jobs that can start. All other work is done once per turn of the event loop, in `#review`. */
  #advance(): void {
    let now = performance.now();
    if (this.#turnStarted === undefined) {
      this.#turnStarted = now;
      this.#transport.platform.defer(() => this.#review());
    }
    for (; now - this.#turnStarted < TURN_MS; now = performance.now()) {
      const next = this.#isStarted && this.#scheduler.next(now);
      if (!next) return;
      this.#handle(...next);
    }
    this.#wasCutShort = true;
  }

  #review(): void {
    const scheduler = this.#scheduler;
    this.#turnStarted = undefined;
    if (scheduler.toStart === 0) this.#retire();
    scheduler.updateLimits();
    for (const lane of scheduler.lanes) lane.source.consumer.transmit();
    if (scheduler.isBusy) {
      this.#ticker ??= setInterval(() => this.#tick(), TICK_MS);
      if (this.#isClosed) this.#ticker.unref?.();
    } else {
      clearInterval(this.#ticker);
      this.#ticker = undefined;
      this.#forgetExit();
    }
    if (this.#isRetiring && this.#runs().every((run) => run.isHung)) this.#drained.resolve();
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
        if (run.interruptedAt !== undefined) {
          this.#enforce(run, now - run.interruptedAt);
        } else if (now >= this.#shutdownAt) {
          if (this.#supervision && !run.isSettled)
            this.#transport.warn(`interrupting ${run.name}, which is still running`);
          const outcome = giveUp(run.lease.startsOnce, "its worker has stopped");
          run.interrupt("shutdown", "has outlasted the shutdown of its worker", outcome);
        } else if (run.timeoutMs !== undefined && now >= run.started + run.timeoutMs && !run.sending) {
          this.#timeOut(run);
        } else {
          const warning = this.#slowJobs.check(now, run);
          if (warning) this.#transport.warn(warning);
        }
      }
    }
    this.#scheduler.tick(now);
    this.#advance();
  }

  #timeOut(run: Run): void {
    const reason = `timed out after ${run.timeoutMs} ms`;
    run.interrupt("timed_out", reason, run.failedAttempt(reason));
    if (run.isSettled || run.verdict) return;
    void this.#report(
      run,
      run.interruption,
      "warning",
      `was interrupted in attempt ${run.lease.message.attempt}: timed_out`,
    );
  }

  /** Deals with a job that still runs `elapsed` milliseconds after its interruption. */
  #enforce(run: Run, elapsed: number): void {
    const { killAfterMs = KILL_AFTER_MS } = this.#options;
    if (run.isHung || elapsed < killAfterMs) return;
    run.subprocesses?.kill();
    if (run.subprocesses && elapsed < killAfterMs + REAP_MS) return;
    run.isHung = true;
    const effect = this.#supervision
      ? "replacing this process"
      : "it keeps its lease until it ends or the process exits. Use restante-worker to have such a process replaced";
    const problem = `still runs ${killAfterMs / 1000} s after its interruption (${run.interruption?.code})`;
    this.#transport.log("error", `${run.name} ${problem}; ${effect}`);
    if (this.#supervision) this.stop();
  }

  /** It is not `async`, because each promise adds to the cost of a quick job. */
  #handle(lane: Lane, run: Run): void {
    this.#supervision?.started(run);
    let returned: unknown;
    try {
      returned = this.#transport.platform.runAs(run, () => lane.handler(new Job(run), run));
    } catch (error) {
      returned = Promise.reject(error);
    }
    // Even a handler that ends at once is finished in a later microtask, so that `#advance` is not entered again.
    Promise.resolve(returned).then(
      (result) => this.#onEnded(lane, run, run.outcome ?? run.verdict ?? this.#complete(run, result)),
      (error) => this.#onEnded(lane, run, run.outcome ?? this.#fail(run, error)),
    );
  }

  #complete(run: Run, result: unknown): Settlement {
    try {
      return (this.#extension.complete ?? completion)(result, run);
    } catch (error) {
      return this.#fail(run, error);
    }
  }

  #onEnded(lane: Lane, run: Run, settlement: Settlement): void {
    if (run.sending || run.outcome) void this.#finishLater(lane, run, settlement);
    else this.#finish(lane, run, settlement);
  }

  /** Waits for an ack-and-send that the handler has not awaited, and for the subprocesses of an interrupted job. */
  async #finishLater(lane: Lane, run: Run, settlement: Settlement): Promise<void> {
    const failure = await run.sending?.then(
      () => undefined,
      (error) => run.failure(error),
    );
    if (run.outcome) await run.subprocesses?.terminate();
    this.#finish(lane, run, run.outcome ?? failure ?? settlement);
  }

  #finish(lane: Lane, run: Run, settlement: Settlement): void {
    run.settle(settlement);
    this.#supervision?.ended(run, settlement);
    const now = performance.now();
    if (settlement.action === "ack") this.#slowJobs.record(now, run);
    this.#scheduler.finish(now, lane, run);
    this.#advance();
  }

  /** Reports what a handler has thrown, and returns the settlement for it. */
  #fail(run: Run, error: unknown): Settlement {
    const settlement = run.failure(error);
    const { attempt, message_id } = run.lease.message;
    if (isFailure(settlement)) {
      const how = judge(run.policy, error).action === "retry" ? `in attempt ${attempt}` : "permanently";
      void this.#report(run, error, "error", `failed ${how}\n${settlement.reason}`);
    }
    if (settlement.action !== "decline") return settlement;
    // A declined job does not count towards `maxJobs`.
    if (!this.#isRetiring) this.#scheduler.toStart++;
    if (run.started >= this.#logsDeclineFrom) {
      this.#logsDeclineFrom = run.started + DECLINE_LOG_MS;
      const { queue } = run.source.consumer;
      this.#transport.warn(`leaving job ${message_id} of queue ${queue} to another worker: ${settlement.reason}`);
    }
    return { ...settlement, build: this.#options.build };
  }

  async #report(run: Run, error: unknown, level: LogLevel, problem: string): Promise<void> {
    try {
      if (this.#options.onError) await this.#options.onError(error, new Job(run));
      else this.#transport.log(level, `${run.name} ${problem}`);
    } catch (error) {
      this.#transport.warn(`onError has failed: ${error}`);
    }
  }
}
