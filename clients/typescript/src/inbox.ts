import { type CallOptions, checkInteger, checkOptions, milliseconds, show } from "./arguments.js";
import { abortable, type Batcher, ignore, randomId } from "./async.js";
import { hasCode } from "./errors.js";
import { type Context, Recipient } from "./handle.js";
import type { Explanation } from "./jobs/info.js";
import { type Destination, encodeAll, Message, type MessageOptions, type Outgoing, replyTo } from "./message.js";
import type { Payload } from "./payload.js";
import type { DeclaredQueues } from "./transport/declared-queues.js";
import { streamMessages } from "./transport/events.js";
import { confirmations, iterate } from "./transport/iterate.js";
import { type Camel, camel, snake, type Wire } from "./wire.js";

/** An inbox's settings, retry policy and statistics. */
export type InboxInfo = Camel<Wire["InboxDetails"]>;
export type InboxSettings = Camel<Wire["InboxSettingsRequest"]>;
export type RetryPolicy = Camel<Wire["RetryPolicyRequest"]>;

export interface ConsumeOptions {
  /** The most unacked messages, from 1 to 65,536. Default: 256. */
  prefetch?: number | undefined;
  /** Ends the iteration, without an error. */
  signal?: AbortSignal | undefined;
}

export interface NackOptions extends CallOptions {
  /** `retry`, the default, and `dead_letter` count an attempt. `release` and `postpone` do not. */
  action?: Wire["NackAction"] | undefined;
  /** Required for `postpone`. For `retry` it replaces the backoff. */
  delayMs?: number | undefined;
  reason?: string | undefined;
}

/** The most ranges that one request acks. */
const RANGES_MAX = 1000;

/** What the messages of one consumer share. */
interface Attachment {
  declared: DeclaredQueues;
  acks: Batcher<number>;
  settle(offset: number, how: "ack" | "nack", body: object, signal: AbortSignal | undefined): Promise<void>;
}

/** A message from an inbox. Unless it is acked or nacked, the next consumer gets it again. */
export class InboxMessage extends Message {
  readonly #attachment: Attachment;

  /** @internal */
  constructor(wire: Wire["Delivery"], attachment: Attachment) {
    super(wire);
    this.#attachment = attachment;
  }

  /**
   * Acks this message and no other, and resolves when that is durable. Awaiting it is optional: the end of the
   * iteration waits for all acks, and the iterator throws if one has failed. Until then, acks wait out any outage.
   */
  ack(): Promise<void> {
    return this.#attachment.acks.add(this.offset);
  }

  /** Returns the message to the end of the inbox, or dead-letters it. */
  async nack(options: NackOptions = {}): Promise<void> {
    checkOptions("nack", options, ["action", "delayMs", "reason", "signal"]);
    const body = { action: options.action, delay_ms: milliseconds("delayMs", options.delayMs), reason: options.reason };
    await this.#attachment.settle(this.offset, "nack", body, options.signal);
  }

  /** Acks this message and sends up to 32 others from the inbox's client: all of it exactly once, or none. */
  async ackAndSend(messages: readonly Outgoing[], { signal }: CallOptions = {}): Promise<void> {
    const body = { send: encodeAll(messages) };
    const settle = () => this.#attachment.settle(this.offset, "ack", body, signal);
    await abortable(this.#attachment.declared.send(messages, settle), signal);
  }

  /** Answers a message that is a request, and acks it, as `ackAndSend` does. */
  async reply(payload: Payload, { signal, ...options }: MessageOptions & CallOptions = {}): Promise<void> {
    await this.ackAndSend([replyTo(this, payload, options)], { signal });
  }
}

/** The private queue of a registered client. Its methods throw {@link NotFoundError} if the name is not registered. */
export class Inbox extends Recipient {
  /** @internal */
  constructor(context: Context, name: string) {
    super(context, "client", name);
  }

  /** @internal */
  protected get destination(): Destination {
    return this.name;
  }

  /** Counts the messages by the cause of their wait, and says what helps. */
  async why({ signal }: CallOptions = {}): Promise<Explanation> {
    return camel(await this.call<Wire["Explanation"]>("explaining the inbox of", "GET", "/inbox/why", { signal }));
  }

  async info({ signal }: CallOptions = {}): Promise<InboxInfo> {
    return camel(await this.call<Wire["InboxDetails"]>("reading the inbox of", "GET", "/inbox/stats", { signal }));
  }

  /** Replaces the size limit, the overflow policy and the retention of acked messages. */
  async configure(settings: InboxSettings, { signal }: CallOptions = {}): Promise<void> {
    await this.call("configuring the inbox of", "PUT", "/inbox/settings", { body: snake(settings), signal });
  }

  /** Changes how often and how soon nacked messages are retried, and where they go afterwards. */
  async setRetry(policy: RetryPolicy, { signal }: CallOptions = {}): Promise<void> {
    await this.call("configuring the inbox of", "PATCH", "/inbox/retry", { body: snake(policy), signal });
  }

  /**
   * Iterates over the messages in order, through failovers, as the inbox's only consumer. The client is online
   * meanwhile. Leaving the loop waits for the acks, and detaches.
   *
   * ```ts
   * for await (const message of inbox.consume()) {
   *   console.log(message.from, message.text());
   *   message.ack();
   * }
   * ```
   *
   * @throws {@link FencedError} if another consumer takes over. To share work, use a queue.
   */
  consume(options: ConsumeOptions = {}): AsyncGenerator<InboxMessage, void, undefined> {
    checkOptions("consume", options, ["prefetch", "signal"]);
    const { prefetch = 256 } = options;
    checkInteger("prefetch", prefetch, 1, 65_536);
    const { transport } = this.context;
    const action = `consuming the inbox of client ${show(this.name)}`;
    const path = `${this.path}/inbox`;
    let attaching: Promise<Wire["AttachResponse"]> | undefined;
    let attachment: Attachment | undefined;
    let delivered: number | undefined;

    const attach = (signal: AbortSignal) => this.#attach(prefetch, signal);
    const bind = (attached: Wire["AttachResponse"], iteration: AbortController) => this.#bind(attached, iteration);
    async function* messages(iteration: AbortController) {
      const { signal } = iteration;
      attaching = attach(signal);
      const attached = await attaching;
      attachment = bind(attached, iteration);
      const query = () => ({ consumer: identity(attached), after: delivered });
      for await (const wire of streamMessages<Wire["Delivery"]>(transport, action, `${path}/events`, query, signal)) {
        delivered = wire.offset;
        yield new InboxMessage(wire, attachment);
      }
    }
    return iterate(transport, options.signal, messages, async () => {
      const attached = await attaching?.catch(ignore);
      if (!attached) return;
      await attachment?.acks.idle();
      const query = { consumer: identity(attached), delivered: delivered ?? attached.acked };
      await transport.tryRequest({ action, method: "DELETE", path: `${path}/consumer`, query });
      if (attachment?.acks.error) throw attachment.acks.error;
    });
  }

  async #attach(prefetch: number, signal: AbortSignal): Promise<Wire["AttachResponse"]> {
    const verb = "attaching to the inbox of";
    for (;;) {
      // With the epoch, a delayed attempt cannot fence a newer consumer.
      const inbox = await this.call<Wire["Inbox"]>(verb, "GET", "/inbox", { query: { limit: 1 }, signal });
      const body = { registration: inbox.registration, epoch: inbox.epoch, prefetch, request_id: randomId() };
      try {
        // Without the signal, because the consumer could otherwise stay attached.
        return await this.call(verb, "POST", "/inbox/consumer", { body });
      } catch (error) {
        if (!hasCode(error, "epoch_mismatch")) throw error;
      }
    }
  }

  #bind(attached: Wire["AttachResponse"], iteration: AbortController): Attachment {
    const { registration, epoch, acked } = attached;
    const query = { consumer: identity(attached) };
    return {
      declared: this.context.transport.declared,
      acks: confirmations(iteration, async (offsets) => {
        const ranges = toRanges(offsets);
        while (ranges.length > 0) {
          const body = { registration, epoch, up_to: acked, ranges: ranges.splice(0, RANGES_MAX) };
          await this.call("acking messages of", "POST", "/inbox/acks", { body });
        }
      }),
      settle: async (offset, how, body, signal) => {
        await this.call(`${how}ing a message of`, "POST", `/messages/${offset}/${how}`, { query, body, signal });
      },
    };
  }
}

function identity({ registration, epoch }: Wire["AttachResponse"]): string {
  return `${registration}:${epoch}`;
}

function toRanges(offsets: number[]): Wire["Range"][] {
  const ranges: Wire["Range"][] = [];
  for (const offset of offsets.sort((a, b) => a - b)) {
    const last = ranges.at(-1);
    if (last && offset <= last.to + 1) last.to = offset;
    else ranges.push({ from: offset, to: offset });
  }
  return ranges;
}
