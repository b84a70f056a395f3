import { checkInteger } from "../arguments.js";
import { backoff, sleep } from "../async.js";
import { asUnknown, isFull, LeaseEndedError, OutcomeUnknownError, RestanteError } from "../errors.js";
import { type Dependency, readDependencies } from "../jobs/info.js";
import { pauseQueue } from "../jobs/pause.js";
import { encodeAll, Message, type MessageOptions, type Outgoing, replyTo } from "../message.js";
import { type Payload, truncate } from "../payload.js";
import type { Owner, Subprocesses } from "../platform/platform.js";
import { isOutage, type Transport } from "../transport/transport.js";
import type { Consumer } from "./consumer.js";
import { FULL_PAUSE_MAX, type Lease, type Leases } from "./leases.js";
import { applyPolicy, type JobPolicy, judge } from "./policy.js";
import type { Supervision } from "./supervision.js";
import { RETURN, retry, type Settlement } from "./verdicts.js";

const PROGRESS_BYTES_MAX = 256;

/**
 * Why a job is no longer its handler's. `cancelled` means that the cluster has ended the attempt: by a cancel, a requeue
 * or the queue's `jobTimeoutMs`. Only a cancel ends the job too. A disconnect of the worker is that or `lease_lost`.
 */
export type Interruption = "lease_lost" | "cancelled" | "timed_out" | "shutdown";

/** The reason of a job's signal. */
export class InterruptedError extends RestanteError {
  override name = "InterruptedError";
  declare readonly code: Interruption;
}

/** The second argument of a handler. */
export interface JobContext {
  /**
   * Aborts with an {@link InterruptedError} when the job is cancelled, times out, loses its lease or outlasts a
   * shutdown. The handler should then return soon: its result is ignored, and the job keeps its lease, its key and
   * its slot until the handler and its subprocesses have ended.
   */
  readonly signal: AbortSignal;
}

/**
 * Runs one job. Returning acks it, and stores the returned value as its result if the queue has a `resultTtlMs`: a
 * string as UTF-8, bytes as they are, and anything else as JSON.
 *
 * Throwing fails the attempt. {@link Postpone}, {@link Retry}, {@link Decline} and {@link DeadLetter} choose what
 * happens instead.
 */
export type Handler = (job: Job, context: JobContext) => unknown;

/** What the jobs of one queue share. */
export interface Source {
  transport: Transport;
  consumer: Consumer;
  sender: string | undefined;
  policyOf(lease: Lease): JobPolicy;
  supervision?: Supervision;
}

let runs = 0;

/** A job from its start until its handler has ended, which may be before or after its lease. */
export class Run implements JobContext, Owner {
  /** A positive 32-bit number that no other running job of this process has. */
  readonly serial = (runs++ % 0x3fffffff) + 1;
  readonly policy: JobPolicy;
  timeoutMs: number | undefined;
  subprocesses: Subprocesses | undefined;
  /** Whether the lease has ended, or its settlement is queued. */
  isSettled = false;
  interruption: InterruptedError | undefined;
  interruptedAt: number | undefined;
  /** How an interrupted job is settled, whatever its handler returns. */
  outcome: Settlement | undefined;
  /** How the task has ended, while its last hooks run. An interruption of those does not change it. */
  verdict: Settlement | undefined;
  /** The handler has ignored its interruption and may never end, so a shutdown does not wait for it. */
  isHung = false;
  /** The handler's last report of progress. */
  progress: { text: string; at: number } | undefined;
  /** How long it had made no progress when it was last logged as slow, in milliseconds. */
  warnedAfterMs = 0;
  /** The ack-and-send that has no outcome yet. */
  sending: Promise<void> | undefined;
  /** The consumer's leases are replaced if it ends. */
  readonly #leases: Leases;
  #controller: AbortController | undefined;

  constructor(
    readonly source: Source,
    readonly lease: Lease,
    readonly started: number,
    jobTimeoutMs: number | undefined,
  ) {
    this.policy = source.policyOf(lease);
    this.timeoutMs = this.policy.timeoutMs ?? jobTimeoutMs;
    this.#leases = source.consumer.leases;
    lease.onLost = (status) => {
      if (status === "cancelled") return this.interrupt("cancelled", "was cancelled or requeued", RETURN);
      this.isSettled = true;
      // An extension can meet the job's own ack-and-send.
      if (status !== "acked") this.interrupt("lease_lost", "has lost its lease", RETURN);
    };
  }

  /** It is created on first use, because a controller costs more than a quick job. */
  get signal(): AbortSignal {
    this.#controller ??= new AbortController();
    if (this.interruption) this.#controller.abort(this.interruption);
    return this.#controller.signal;
  }

  get name(): string {
    return this.describe("");
  }

  get task(): string | undefined {
    const { headers } = this.lease.message;
    return headers.task ?? headers["default-task"];
  }

  /** Names the task and the job. `detail` follows the name of the queue. */
  describe(detail: string): string {
    const { task } = this;
    const job = `job ${this.lease.message.message_id} of queue ${this.source.consumer.queue}${detail}`;
    // Any sender chooses the header, which must not add lines to a log.
    return task === undefined ? job : `task ${task.slice(0, 200).replace(/\p{Cc}/gu, "?")} (${job})`;
  }

  /** The settlement for a handler that has thrown `error`. */
  failure(error: unknown): Settlement {
    return applyPolicy(this.policy, this.lease, judge(this.policy, error));
  }

  /** The settlement for an attempt that the worker or its supervisor has stopped. */
  failedAttempt(reason: string): Settlement {
    return applyPolicy(this.policy, this.lease, retry(reason));
  }

  /** Tells the handler to stop, and fixes the outcome. The lease continues. Only the first call has an effect. */
  interrupt(code: Interruption, what: string, outcome: Settlement): void {
    if (this.interruption) return;
    this.interruption = new InterruptedError(`${this.name} ${what}`, { code });
    this.interruptedAt = performance.now();
    this.outcome = this.verdict ?? outcome;
    // The signal may end a shell, whose children can no longer be found afterwards.
    this.subprocesses?.refresh();
    this.source.supervision?.changed(this);
    this.#controller?.abort(this.interruption);
  }

  /** Ends the lease, unless it has ended. The handler must have ended, or be about to end with its process. */
  settle(settlement: Settlement): void {
    if (this.isSettled) {
      this.#leases.onStopped?.(this.lease);
      return;
    }
    this.isSettled = true;
    this.#leases.settle(this.lease, settlement);
  }

  /** The worker's timer sends the report. */
  reportProgress(progress: string): void {
    if (this.isSettled) return;
    this.progress = { text: truncate(progress, PROGRESS_BYTES_MAX), at: performance.now() };
    this.warnedAfterMs = 0;
    this.#leases.reportProgress(this.lease, this.progress.text);
  }

  async ackAndSend(messages: readonly Outgoing[]): Promise<void> {
    const body = { from: this.source.sender, send: encodeAll(messages) };
    if (this.isSettled || this.interruption || this.sending) {
      const message = this.interruption?.message ?? `${this.name} is already settled`;
      throw new LeaseEndedError(`${message}; nothing was sent`, { code: "stale_lease" });
    }
    this.sending = this.#sendUntilStored(messages, body).finally(() => (this.sending = undefined));
    await this.sending;
  }

  async #sendUntilStored(messages: readonly Outgoing[], body: object): Promise<void> {
    const path = `/leases/${encodeURIComponent(this.lease.message.lease)}/ack`;
    const request = { action: `acking ${this.name}`, method: "POST", path, body } as const;
    let isUnknown = false;
    for (let failures = 0; ; failures++) {
      try {
        await this.source.transport.declared.send(messages, () => this.source.transport.request(request));
        break;
      } catch (error) {
        isUnknown ||= error instanceof OutcomeUnknownError;
        // Neither a full destination nor an outage costs an attempt.
        const mayPass = isFull(error) || isOutage(error);
        if (mayPass && !this.interruption) await sleep(backoff(failures, FULL_PAUSE_MAX));
        else throw isUnknown && !(error instanceof LeaseEndedError) ? asUnknown(error) : error;
      }
    }
    this.isSettled = true;
    // The worker's timer notices this. A job that started from here would inherit the handler's asynchronous context.
    this.#leases.forget(this.lease);
  }
}

/** A message of a queue that is leased to this worker. */
export class Job extends Message {
  readonly #run: Run;

  /** @internal */
  constructor(run: Run) {
    super(run.lease.message);
    this.#run = run;
  }

  /** The name of its queue. */
  get queue(): string {
    return this.#run.source.consumer.queue;
  }

  /** Whether its queue has a `maxAttempts` of 1, and so never starts it again after a crash or a shutdown. */
  get startsOnce(): boolean {
    return this.#run.lease.startsOnce;
  }

  /** Whether workers have repeatedly died, or lost its lease, while they ran it. It runs only beside other suspects. */
  get suspect(): boolean {
    return this.#run.lease.message.suspect;
  }

  /** Stores the first 256 bytes of `progress` for `JobHandle.info`, in the background. It may be called often. */
  progress(progress: string | number): void {
    this.#run.reportProgress(String(progress));
  }

  /** Iterates over the jobs that it has waited for, in order and with their states and results. It reads them in pages. */
  dependencies(): AsyncGenerator<Dependency, void, undefined> {
    return readDependencies(this.#run.source.transport, this, true, this.#run.signal);
  }

  /**
   * Keeps its queue from leasing to any worker for up to a day, as after an HTTP 429. Jobs that are already leased still
   * run. Throw {@link Postpone} next, to give this one back without spending an attempt.
   */
  pauseQueue(durationMs: number): Promise<void> {
    return pauseQueue(this.#run.source.transport, this.queue, durationMs);
  }

  /** Replaces the worker's `jobTimeoutMs` for this job. It counts from the start of the job. */
  setTimeout(timeoutMs: number): void {
    checkInteger("timeoutMs", timeoutMs, 1);
    this.#run.timeoutMs = timeoutMs;
    if (!this.#run.isSettled) this.#run.source.supervision?.changed(this.#run);
  }

  /**
   * Acks this job and sends up to 32 messages atomically, so that they appear exactly once. What the handler returns
   * afterwards is ignored. While a destination is full or the cluster is down, it waits, which costs no attempt.
   * `Task.prepare` returns the message for a job of a task.
   *
   * @throws {@link LeaseEndedError} if the job is no longer this worker's.
   * @throws {@link RejectedError} if a message is rejected. Nothing was sent, and the job is still unsettled.
   */
  ackAndSend(messages: readonly Outgoing[]): Promise<void> {
    return this.#run.ackAndSend(messages);
  }

  /** Answers a job that is a request, and acks it, as `ackAndSend` does. */
  async reply(payload: Payload, options: MessageOptions = {}): Promise<void> {
    await this.ackAndSend([replyTo(this, payload, options)]);
  }
}
