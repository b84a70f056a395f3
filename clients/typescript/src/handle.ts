import { type CallOptions, checkOptions, segment, show } from "./arguments.js";
import type { Destination, PublishAck, SendOptions } from "./message.js";
import type { Payload } from "./payload.js";
import type { Producer } from "./producer.js";
import type { Request, Transport } from "./transport/transport.js";

/** What the handles of one client share. */
export interface Context {
  transport: Transport;
  /** The producer of the anonymous sender. */
  producer: Producer;
}

/** Something in the cluster that has a name. Creating a handle does not contact the cluster. */
export abstract class Handle {
  readonly #context: Context;
  readonly #kind: string;
  readonly #path: string;

  /** @internal */
  constructor(
    context: Context,
    kind: "queue" | "topic" | "client" | "schedule" | "cursor",
    readonly name: string,
    parent = "",
  ) {
    this.#context = context;
    this.#kind = kind;
    this.#path = `${parent}/${kind}s/${segment(kind, name)}`;
  }

  /** @internal */
  protected get context(): Context {
    return this.#context;
  }

  /** @internal */
  protected get path(): string {
    return this.#path;
  }

  /** @internal Makes a request for a path below the handle's. `verb` begins its error messages. */
  protected call<T = undefined>(
    verb: string,
    method: Request["method"],
    path: string,
    rest: Partial<Request>,
  ): Promise<T> {
    const action = `${verb} ${this.#kind} ${show(this.name)}`;
    return this.#context.transport.request({ ...rest, action, method, path: this.#path + path });
  }
}

export interface SubscribeOptions extends CallOptions {
  /**
   * Whether a publish skips this subscriber while it is full, or is rejected. Without it, an existing subscription
   * keeps its policy, and a new one of an inbox skips. A full queue rejects publishes if the user may manage the topic,
   * and otherwise keeps messages beyond its own limits.
   */
  whenFull?: "skip" | "reject" | undefined;
}

/** A queue or an inbox. */
export abstract class Recipient extends Handle {
  /** @internal */
  protected abstract get destination(): Destination;

  /** Sends a message as the anonymous sender, and resolves when it is durable. See {@link Producer.send}. */
  send(payload: Payload, options?: SendOptions): Promise<PublishAck> {
    return this.context.producer.send(this.destination, payload, options);
  }

  /** Sends each payload, with backpressure. See {@link Producer.sendMany}. */
  sendMany(
    payloads: Iterable<Payload> | AsyncIterable<Payload>,
    options?: Omit<SendOptions, "idempotencyKey">,
  ): Promise<PublishAck[]> {
    return this.context.producer.sendMany(this.destination, payloads, options);
  }

  /** Subscribes to a topic, or to those that match a filter such as `orders.>`. It lasts until `unsubscribe`. */
  async subscribe(filter: string, options: SubscribeOptions = {}): Promise<void> {
    checkOptions("subscribe", options, ["whenFull", "signal"]);
    const rest = { query: { when_full: options.whenFull }, signal: options.signal };
    await this.call("subscribing", "PUT", `/subscriptions/${segment("topic", filter)}`, rest);
  }

  async unsubscribe(filter: string, { signal }: CallOptions = {}): Promise<void> {
    await this.call("unsubscribing", "DELETE", `/subscriptions/${segment("topic", filter)}`, { signal });
  }

  /** Removes the stored messages, except for leased and delayed ones, and returns their number. */
  async purge({ signal }: CallOptions = {}): Promise<number> {
    return (await this.call<{ removed: number }>("purging", "DELETE", "/messages", { signal, effect: "once" })).removed;
  }
}
