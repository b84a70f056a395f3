import { type CallOptions, checkInteger, checkName, checkOptions, instant, milliseconds, show } from "./arguments.js";
import { invalid } from "./errors.js";
import { RELATION_OPTIONS, type RelationOptions } from "./jobs/relations.js";
import { asBytes, Content, type Payload, payloadToJson, toBase64 } from "./payload.js";
import { type Camel, camel, type Wire } from "./wire.js";

/** A client's name, up to 64 of them, a queue, a topic, or every registered client. */
export type Destination = string | string[] | { queue: string } | { topic: string } | { all: "clients" };

/** What a message has besides its payload. */
export interface MessageOptions {
  /** Up to 16 KiB in total. */
  headers?: Record<string, string> | undefined;
  /** Default: `application/json` for a payload that is sent as JSON. */
  contentType?: string | undefined;
  /** A queue runs the jobs of one key one at a time and in order. A retained topic can keep the last of each key. */
  key?: string | undefined;
  /** A customer or the like. Within a priority, a queue serves the groups in turn. */
  group?: string | undefined;
  /** From 0, the default, to 3. A queue leases the highest first. */
  priority?: number | undefined;
  /** The message is discarded unless it is handled within this time. */
  ttlMs?: number | undefined;
  /** Delays the delivery by this time. */
  delayMs?: number | undefined;
  /** Delays the delivery until this instant, in place of `delayMs`. */
  deliverAt?: Date | undefined;
  /** Rejects a publish that reaches no subscriber and is not retained. */
  mandatory?: boolean | undefined;
}

/** Options of a send. Retries within a call are always deduplicated. */
export interface SendOptions extends MessageOptions, RelationOptions, CallOptions {
  /** Up to 255 printable ASCII characters. Sending the message again with this key stores nothing, for 24 hours. */
  idempotencyKey?: string | undefined;
}

/** A message with its destination, as in an ack-and-send. */
export interface Outgoing extends MessageOptions {
  to: Destination;
  payload: Payload;
}

/** The cluster's confirmation that a message is durable. */
export interface PublishAck {
  /** The message's id, which in a queue is that of the job. */
  id: number;
  /** Whether an earlier send or attempt had stored the message. */
  duplicate: boolean;
  /** Whether nothing was stored because another job holds its `unique` key. `id` is then that job's. */
  merged: boolean;
  /** The id of the debounced job that it has replaced. */
  replaced: number | undefined;
  /** Whether it has dependencies, and enters its queue when those allow. */
  waiting: boolean;
  /** Its place in the inbox, the queue or the retained topic. A delayed message has none yet. */
  offset: number | undefined;
  /** How many inboxes and queues have received it. */
  inboxes: number;
  /** How many were skipped because they were full. */
  full: number;
  /** When a delayed message is due. */
  deliverAt: Date | undefined;
}

export const MESSAGE_OPTIONS = [
  "headers",
  "contentType",
  "key",
  "group",
  "priority",
  "ttlMs",
  "delayMs",
  "deliverAt",
  "mandatory",
];
export const SEND_OPTIONS = [...MESSAGE_OPTIONS, "idempotencyKey", "signal", ...RELATION_OPTIONS];

export function describe(to: Destination): string {
  if (typeof to === "string") return `client ${show(to)}`;
  if (Array.isArray(to)) return `clients ${to.map(show).join(", ")}`;
  if ("queue" in to) return `queue ${show(to.queue)}`;
  return "topic" in to ? `topic ${show(to.topic)}` : "all clients";
}

function checkDestination(to: Destination): void {
  if (typeof to === "string") checkName("client", to);
  else if (Array.isArray(to)) for (const name of to) checkName("client", name);
  else if (typeof to === "object" && to && "queue" in to) checkName("queue", to.queue);
  else if (typeof to === "object" && to && "topic" in to) checkName("topic", to.topic);
  else if (to?.all !== "clients") {
    throw invalid(`the destination must be a client's name, { queue } or { topic }, but is ${show(to)}`);
  }
}

export function encode(to: Destination, payload: Payload, options: MessageOptions): Wire["Part"] {
  const { headers, key, group, priority, mandatory } = options;
  checkDestination(to);
  checkInteger("priority", priority, 0, 3);
  for (const name in headers) {
    const value = headers[name];
    if (typeof value !== "string") throw invalid(`the header "${name}" must be a string, but is ${show(value)}`);
  }
  const part: Wire["Part"] = {
    to,
    headers,
    key,
    group,
    priority,
    mandatory,
    content_type: options.contentType,
    ttl_ms: milliseconds("ttlMs", options.ttlMs),
    delay_ms: milliseconds("delayMs", options.delayMs) || undefined,
    deliver_at: instant("deliverAt", options.deliverAt),
    payload: undefined,
  };
  const bytes = asBytes(payload);
  if (bytes) {
    part.payload_base64 = toBase64(bytes);
  } else if (typeof payload === "string") {
    part.payload = payload;
  } else {
    part.payload = payloadToJson("the payload", payload);
    if (!headers?.["content-type"]) part.content_type ??= "application/json";
  }
  return part;
}

/** Encodes the messages of an ack-and-send. */
export function encodeAll(messages: readonly Outgoing[]): Wire["Part"][] {
  if (!Array.isArray(messages)) throw invalid(`the messages must be an array, but are ${show(messages)}`);
  return messages.map((message) => {
    checkOptions("a message", message, ["to", "payload", ...MESSAGE_OPTIONS]);
    return encode(message.to, message.payload, message);
  });
}

/** Addresses a reply to the sender of `request`. */
export function replyTo(request: Pick<Message, "id" | "headers">, payload: Payload, options: MessageOptions): Outgoing {
  const { "reply-to": to, "correlation-id": id } = request.headers;
  if (to === undefined) throw invalid(`message ${request.id} is not a request: it has no reply-to header`);
  return { ...options, to, payload, headers: { ...options.headers, ...(id && { "correlation-id": id }) } };
}

/** A received message. Read its payload with `text`, `json` or `bytes`. */
export class Message extends Content {
  /** Unique in the cluster. In a queue it is the id of the job. */
  readonly id: number;
  /** Its place in its inbox, queue or topic. */
  readonly offset: number;
  /** The client that has sent it, or `anonymous`. */
  readonly from: string;
  readonly headers: Readonly<Record<string, string>>;
  readonly key: string | undefined;
  /** 1, plus the number of failed attempts. */
  readonly attempt: number;
  readonly #wire: Wire["Delivery"];

  /** @internal */
  constructor(wire: Wire["Delivery"]) {
    super(wire.payload, wire.payload_base64);
    this.id = wire.message_id;
    this.offset = wire.offset;
    this.from = wire.from;
    this.headers = wire.headers;
    this.key = wire.key ?? undefined;
    this.attempt = wire.attempt;
    this.#wire = wire;
  }

  get group(): string | undefined {
    return this.#wire.group ?? undefined;
  }

  get priority(): number {
    return this.#wire.priority;
  }

  /** The topic that it was published to, if any. */
  get topic(): string | undefined {
    return this.#wire.topic ?? undefined;
  }

  /** When the cluster accepted it. */
  get timestamp(): Date {
    return new Date(this.#wire.timestamp);
  }

  /** The time that was left of its TTL when it arrived. */
  get ttlMs(): number | undefined {
    return this.#wire.ttl_ms ?? undefined;
  }

  /** Whether it may have been delivered before. */
  get redelivered(): boolean {
    return this.#wire.redelivered;
  }

  /** How many publishes its inbox or queue has missed just before or after it. One message reports each gap. */
  get missed(): number {
    return this.#wire.missed ?? 0;
  }

  /** How often it has been delivered, including now, and including deliveries that counted no attempt. */
  get deliveryCount(): number {
    return this.#wire.delivery_count;
  }

  /** Why its last attempt has failed. */
  get lastError(): string | undefined {
    return this.#wire.last_error ?? undefined;
  }

  /** Where and why it has failed, if it is in a dead-letter queue. */
  get deadLetter(): Camel<Wire["DeadLetter"]> | undefined {
    return camel(this.#wire.dead_letter ?? undefined);
  }
}
