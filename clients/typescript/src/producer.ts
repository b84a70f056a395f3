import { type CallOptions, checkName, checkOptions } from "./arguments.js";
import { abortable, type Deferred, deferred, ignore, onAbort, randomId } from "./async.js";
import {
  asUnknown,
  BatchError,
  fromProblem,
  hasCode,
  InvalidArgumentError,
  UnavailableError,
  UnsupportedError,
} from "./errors.js";
import { addRelations, type BatchMessage } from "./jobs/relations.js";
import { type Destination, describe, encode, type PublishAck, SEND_OPTIONS, type SendOptions } from "./message.js";
import type { Payload } from "./payload.js";
import { type Transport, uploadMs } from "./transport/transport.js";
import type { Wire } from "./wire.js";

const BATCH_MESSAGES_MAX = 1000;
/** In characters. In UTF-8 it stays below 2 MiB, the least that a server accepts. A larger message is sent alone. */
const BATCH_LENGTH_MAX = 512 << 10;
/** `ready` waits while this many messages, or this many characters, have no outcome. */
const PENDING_MESSAGES_MAX = 4000;
const PENDING_LENGTH_MAX = 16 << 20;
/** An unused producer is closed after this many milliseconds, so that a killed process rarely leaves one behind. */
const IDLE_MS = 30_000;

interface Send {
  to: Destination;
  json: string;
  queuedAt: number;
  signal: AbortSignal | undefined;
  /** An attempt without an answer may have stored it, so it must keep its sequence. */
  mayBeStored: boolean;
  resolve(ack: PublishAck): void;
  reject(error: unknown): void;
}

/** The cluster's side of a producer. */
interface Session {
  id: number;
  /** The sequence of the first pending send. */
  next: number;
  /** Stops watching for idleness and for the end of the program. */
  unwatch(): void;
}

/**
 * Sends messages as one sender, in order, and each at most once through any failover. Concurrent sends share requests.
 *
 * It is opened in the cluster on first use, and closed when it is idle, when the client is closed, and when the program
 * ends by itself.
 */
export class Producer {
  readonly #transport: Transport;
  /** The sends without an outcome. One request at a time carries the first of them. */
  readonly #pending: Send[] = [];
  #pendingLength = 0;
  #session: Session | undefined;
  #running: Promise<void> | undefined;
  #closing: Promise<unknown> = Promise.resolve();
  #room: Deferred | undefined;
  /** It is halved to find a message that fails a whole request, and shrinks to what a server has taken of one. */
  #batchMax = BATCH_MESSAGES_MAX;
  #answeredAt = 0;

  /** @internal */
  constructor(
    transport: Transport,
    /** The registered client that the messages are from, or `anonymous`. */
    readonly sender: string,
  ) {
    this.#transport = transport;
    checkName("client", sender);
  }

  /**
   * Sends a message, and resolves when it is durable. Messages keep the order of the calls, awaited or not.
   *
   * @throws {@link RejectedError} if it was not stored, and {@link OutcomeUnknownError} if it may have been.
   */
  send(to: Destination, payload: Payload, options: SendOptions = {}): Promise<PublishAck> {
    return new Promise((resolve, reject) => {
      checkOptions("a send", options, SEND_OPTIONS);
      const message: BatchMessage = encode(to, payload, options);
      if (options.idempotencyKey !== undefined) message.idempotency_key = options.idempotencyKey;
      addRelations(message, options);
      this.#add(message, options.signal, resolve, reject);
    });
  }

  /** @internal */
  sendEncoded(message: BatchMessage, signal: AbortSignal | undefined): Promise<PublishAck> {
    return new Promise((resolve, reject) => this.#add(message, signal, resolve, reject));
  }

  #add(message: BatchMessage, signal: Send["signal"], resolve: Send["resolve"], reject: Send["reject"]): void {
    signal?.throwIfAborted();
    const to = message.to as Destination;
    const json = JSON.stringify(message);
    const send: Send = { to, json, queuedAt: performance.now(), signal, mayBeStored: false, resolve, reject };
    if (signal) watchSignal(send, signal);
    this.#pending.push(send);
    this.#pendingLength += json.length;
    this.#running ??= this.#run();
  }

  /**
   * Sends each payload with the same options. It reads `payloads` only as fast as the cluster stores them.
   *
   * @throws {@link BatchError} with the outcome of each, if any has failed.
   */
  sendMany(
    to: Destination,
    payloads: Iterable<Payload> | AsyncIterable<Payload>,
    options: Omit<SendOptions, "idempotencyKey"> = {},
  ): Promise<PublishAck[]> {
    return this.sendEach(payloads, options, (payload) => this.send(to, payload, options));
  }

  /** @internal */
  async sendEach<I, O>(
    inputs: Iterable<I> | AsyncIterable<I>,
    options: CallOptions,
    send: (input: I) => Promise<O>,
  ): Promise<O[]> {
    checkOptions("a send of several messages", options, MANY_OPTIONS);
    const sends: Promise<O | Error>[] = [];
    let hasFailed = false;
    const fail = (error: Error) => {
      hasFailed = true;
      return error;
    };
    for await (const input of inputs) {
      options.signal?.throwIfAborted();
      if (!this.hasRoom()) await this.ready(options);
      sends.push(send(input).catch(fail));
    }
    const outcomes = await Promise.all(sends);
    options.signal?.throwIfAborted();
    if (hasFailed) throw new BatchError(outcomes);
    return outcomes as O[];
  }

  /** Resolves when few enough sends are pending. Await it before each send that you do not await, to bound memory. */
  async ready({ signal }: CallOptions = {}): Promise<void> {
    while (!this.hasRoom()) {
      this.#room ??= deferred();
      await abortable(this.#room.promise, signal);
    }
  }

  /** @internal Waits for the pending sends, and closes the cluster's side. */
  async close(): Promise<void> {
    while (this.#running) await this.#running;
    this.#closeSession();
    await this.#closing;
  }

  /** @internal */
  hasRoom(): boolean {
    return this.#pending.length < PENDING_MESSAGES_MAX && this.#pendingLength < PENDING_LENGTH_MAX;
  }

  async #run(): Promise<void> {
    do {
      // The sends of this turn of the event loop, including those that follow from the last outcomes, join the batch.
      await new Promise<void>((resolve) => this.#transport.platform.defer(resolve));
      const batch = this.#nextBatch();
      if (batch.length > 0) await this.#send(batch).catch((error) => this.#onFailure(batch, error));
      this.#room?.resolve();
      this.#room = undefined;
    } while (this.#pending.length > 0);
    this.#running = undefined;
  }

  #nextBatch(): Send[] {
    const batch: Send[] = [];
    let length = 0;
    while (batch.length < this.#batchMax) {
      const send = this.#pending[batch.length];
      if (!send || (batch.length > 0 && length + send.json.length > BATCH_LENGTH_MAX)) break;
      if (send.signal?.aborted && !send.mayBeStored) {
        this.#remove(1, batch.length);
      } else {
        batch.push(send);
        length += send.json.length;
      }
    }
    return batch;
  }

  #remove(count: number, from = 0): Send[] {
    const removed = this.#pending.splice(from, count);
    for (const send of removed) this.#pendingLength -= send.json.length;
    return removed;
  }

  /** Sends that have waited through an outage do not each get the whole timeout again. */
  #deadline(batch: Send[]): number {
    return Math.max(this.#answeredAt, batch.at(-1)?.queuedAt ?? 0) + this.#transport.settings.timeoutMs;
  }

  /** Gets outcomes for at least the first send of `batch`, or throws. */
  async #send(batch: Send[]): Promise<void> {
    const transport = this.#transport;
    const deadline = this.#deadline(batch);
    const left = () => deadline - performance.now();
    const action = batch.length === 1 && batch[0] ? sending(batch[0]) : "sending";
    // A declaration that fails must not fail the other sends of the batch. Its own get their error from the cluster.
    await Promise.allSettled(transport.declared.of(batch).map((it) => it.ensure()));
    this.#session ??= await this.#open(action, left());
    const session = this.#session;
    const body = `{"messages":[${batch.map((send) => send.json).join(",")}]}`;
    const path = `/producers/${session.id}/${session.next}/batch`;
    const route = { method: "PUT", path, query: { confirmed: session.next - 1 }, body } as const;
    const onUnknown = () => {
      for (const send of batch) send.mayBeStored = true;
    };
    const timeout = { timeoutMs: left(), isClientTimeout: true };
    const call = { action, effect: "idempotent", ...timeout, waitMs: uploadMs(body.length), onUnknown } as const;
    const outcomes = await transport.retry(call, async (server, signal) => {
      const { outcomes } = await transport.exchange<Wire["BatchOutcome"]>(server, action, route, signal);
      const open = outcomes.findIndex(({ problem }) => problem && problem.outcome !== "rejected");
      if (open < 0) return outcomes;
      const problem = outcomes[open]?.problem as Wire["Problem"];
      if (outcomes.slice(open).some(mayHaveStored)) onUnknown();
      if (open === 0) throw fromProblem(action, problem);
      return outcomes.slice(0, open);
    });

    session.next += outcomes.length;
    this.#answeredAt = performance.now();
    const isPartial = outcomes.length < batch.length;
    this.#batchMax = isPartial ? outcomes.length : Math.min(this.#batchMax * 2, BATCH_MESSAGES_MAX);
    for (const [index, send] of this.#remove(outcomes.length).entries()) {
      const outcome = outcomes[index] as Wire["PartOutcome"];
      if (outcome.problem?.code === "no_such_queue") transport.declared.of([send])[0]?.forget();
      if (outcome.problem) send.reject(fromProblem(sending(send), outcome.problem));
      else send.resolve(publishAck(outcome));
    }
  }

  /** Handles an error that has consumed no sequence. */
  #onFailure(batch: Send[], error: unknown): void {
    const isMalformed = error instanceof InvalidArgumentError;
    const isOneAtFault =
      isMalformed || error instanceof UnsupportedError || hasCode(error, "permission_denied", "too_many_keys");
    if (this.#session && isOneAtFault) {
      this.#answeredAt = performance.now();
      if (batch.length > 1) {
        this.#batchMax = Math.ceil(batch.length / 2);
        return;
      }
      // A server checks all messages of a request before it stores any, so no attempt has stored the rest either.
      if (isMalformed) for (const send of this.#pending) send.mayBeStored = false;
    }
    const doubtful = this.#pending.findLastIndex((send) => send.mayBeStored) + 1;
    // A token function may have changed to another user, who does not own the producer.
    const isClosed = hasCode(error, "producer_closed", "not_owner");
    // A sequence that may be taken cannot be given to another message, so the next send opens a new producer.
    if (doubtful > 0 || isClosed || hasCode(error, "gap", "content_mismatch", "already_confirmed"))
      this.#closeSession();
    if (doubtful > 0) for (const send of this.#remove(doubtful)) send.reject(asUnknown(error));
    else if (!isClosed) for (const send of this.#remove(batch.length)) send.reject(error);
    else if (performance.now() >= this.#deadline(batch)) {
      const closed = new UnavailableError(`${error.message}, each time that it was opened`, { code: "unavailable" });
      for (const send of this.#remove(batch.length)) send.reject(closed);
    }
  }

  async #open(action: string, timeoutMs: number): Promise<Session> {
    const transport = this.#transport;
    // Closing the previous producer first keeps its delayed requests from overtaking the new ones.
    await this.#closing;
    const body = { client: this.sender === "anonymous" ? undefined : this.sender, request_id: randomId() };
    // Whatever becomes of this request, no message has been sent.
    const request = { action, method: "POST", path: "/producers", body, timeoutMs, onUnknown: ignore } as const;
    const { producer, next } = await transport.request<Wire["Producer"]>({ ...request, isClientTimeout: true });
    const timer = setInterval(() => {
      if (!this.#running && performance.now() - this.#answeredAt >= IDLE_MS) this.#closeSession();
    }, IDLE_MS / 3);
    timer.unref?.();
    const forget = transport.platform.onExit(() => this.#running || this.#closeSession());
    const unwatch = () => {
      clearInterval(timer);
      forget();
    };
    return { id: producer, next, unwatch };
  }

  #closeSession(): void {
    if (!this.#session) return;
    const path = `/producers/${this.#session.id}`;
    this.#session.unwatch();
    this.#session = undefined;
    this.#closing = this.#transport.tryRequest({ action: "closing a producer", method: "DELETE", path });
  }
}

const MANY_OPTIONS = SEND_OPTIONS.filter((name) => name !== "idempotencyKey");

function sending(send: Send): string {
  return `sending to ${describe(send.to)}`;
}

function mayHaveStored({ problem }: Wire["PartOutcome"]): boolean {
  return !problem || (problem.outcome !== "nothing_done" && problem.code !== "producer_closed");
}

function watchSignal(send: Send, signal: AbortSignal): void {
  const { resolve, reject } = send;
  const forget = onAbort(signal, () => reject(signal.reason));
  send.resolve = (ack) => {
    forget();
    resolve(ack);
  };
  send.reject = (error) => {
    forget();
    reject(error);
  };
}

function publishAck(outcome: Wire["PartOutcome"]): PublishAck {
  return {
    id: outcome.message_id as number,
    duplicate: outcome.duplicate ?? false,
    merged: outcome.merged ?? false,
    replaced: outcome.replaced ?? undefined,
    waiting: outcome.waiting ?? false,
    offset: outcome.offset ?? undefined,
    inboxes: outcome.inboxes ?? 0,
    full: outcome.full ?? 0,
    deliverAt: outcome.deliver_at ? new Date(outcome.deliver_at) : undefined,
  };
}
