import { checkInteger, show } from "../arguments.js";
import { backoff, sleep } from "../async.js";
import { asUnknown, isFull, LeaseEndedError, OutcomeUnknownError, RestanteError } from "../errors.js";
import { encodeAll, Message, type MessageOptions, type Outgoing, replyTo } from "../message.js";
import { type Payload, truncate } from "../payload.js";
import { isOutage, type Transport } from "../transport/transport.js";
import type { Consumer } from "./consumer.js";
import { FULL_PAUSE_MAX, type Lease, type Leases } from "./leases.js";
import type { Settlement } from "./verdicts.js";

const PROGRESS_BYTES_MAX = 256;

/** Why a job is no longer its handler's. */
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
   * shutdown. The handler should then return soon: its result is ignored, and it occupies a slot until it does.
   */
  readonly signal: AbortSignal;
}

/**
 * Runs one job. Returning acks it, and stores the returned value as its result if the queue has a `resultTtlMs`: a
 * string as UTF-8, bytes as they are, and anything else as JSON.
 *
 * Throwing fails the attempt. {@link Postpone}, {@link Retry} and {@link DeadLetter} choose what happens instead.
 */
export type Handler = (job: Job, context: JobContext) => unknown;

/** What the jobs of one queue share. */
export interface Source {
  transport: Transport;
  consumer: Consumer;
  sender: string | undefined;
  /** Tells the worker that a lease has changed. */
  changed(): void;
}

/** A job from its start until its handler has ended, which may be before or after its lease. */
export class Run implements JobContext {
  /** Whether the lease has ended, or its settlement is queued. */
  isSettled = false;
  interruption: InterruptedError | undefined;
  /** The handler has outlasted a timeout and may never end, so a shutdown does not wait for it. */
  isAbandoned = false;
  /** The ack-and-send that has no outcome yet. */
  sending: Promise<void> | undefined;
  /** The consumer's leases are replaced if it ends. */
  readonly #leases: Leases;
  #controller: AbortController | undefined;

  constructor(
    readonly source: Source,
    readonly lease: Lease,
    readonly started: number,
    public timeoutMs: number | undefined,
  ) {
    this.#leases = source.consumer.leases;
    lease.onLost = (status) => {
      this.isSettled = true;
      // An extension can meet the job's own ack-and-send.
      if (status === "acked") return;
      if (status === "cancelled") this.interrupt("cancelled", "was cancelled");
      else this.interrupt("lease_lost", "has lost its lease");
    };
  }

  /** It is created on first use, because a controller costs more than a quick job. */
  get signal(): AbortSignal {
    this.#controller ??= new AbortController();
    if (this.interruption) this.#controller.abort(this.interruption);
    return this.#controller.signal;
  }

  get name(): string {
    return `job ${this.lease.message.message_id} of queue ${show(this.source.consumer.queue)}`;
  }

  interrupt(code: Interruption, what: string): void {
    this.interruption ??= new InterruptedError(`${this.name} ${what}`, { code });
    this.#controller?.abort(this.interruption);
  }

  abandon(code: Interruption, what: string): void {
    this.isAbandoned = true;
    this.interrupt(code, what);
  }

  /** Ends the lease, unless it has ended. */
  settle(settlement: Settlement): void {
    if (this.isSettled) return;
    this.isSettled = true;
    this.#leases.settle(this.lease, settlement);
  }

  /** The worker's timer sends the report. */
  reportProgress(progress: string): void {
    if (this.isSettled) return;
    this.#leases.reportProgress(this.lease, truncate(progress, PROGRESS_BYTES_MAX));
  }

  async ackAndSend(messages: readonly Outgoing[]): Promise<void> {
    const body = { from: this.source.sender, send: encodeAll(messages) };
    if (this.isSettled || this.sending) {
      const message = this.interruption?.message ?? `${this.name} is already settled`;
      throw new LeaseEndedError(`${message}; nothing was sent`, { code: "stale_lease" });
    }
    this.sending = this.#sendUntilStored(body).finally(() => (this.sending = undefined));
    await this.sending;
  }

  async #sendUntilStored(body: object): Promise<void> {
    const path = `/leases/${encodeURIComponent(this.lease.message.lease)}/ack`;
    const request = { action: `acking ${this.name}`, method: "POST", path, body } as const;
    let isUnknown = false;
    for (let failures = 0; ; failures++) {
      try {
        await this.source.transport.request(request);
        break;
      } catch (error) {
        isUnknown ||= error instanceof OutcomeUnknownError;
        // Neither a full destination nor an outage costs an attempt.
        const mayPass = isFull(error) || isOutage(error);
        if (mayPass && !this.isAbandoned) await sleep(backoff(failures, FULL_PAUSE_MAX));
        else throw isUnknown && !(error instanceof LeaseEndedError) ? asUnknown(error) : error;
      }
    }
    this.isSettled = true;
    this.#leases.forget(this.lease);
    this.source.changed();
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

  /** Whether a worker died, or lost its lease, while it ran this job. A worker runs such a job alone. */
  get suspect(): boolean {
    return this.#run.lease.message.suspect;
  }

  /** Stores the first 256 bytes of `progress` for `JobHandle.info`, in the background. It may be called often. */
  progress(progress: string | number): void {
    this.#run.reportProgress(String(progress));
  }

  /** Replaces the worker's `jobTimeoutMs` for this job. It counts from the start of the job. */
  setTimeout(timeoutMs: number): void {
    checkInteger("timeoutMs", timeoutMs, 1);
    this.#run.timeoutMs = timeoutMs;
  }

  /**
   * Acks this job and sends up to 32 messages atomically, so that they appear exactly once. What the handler returns
   * afterwards is ignored. While a destination is full or the cluster is down, it waits, which costs no attempt.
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
