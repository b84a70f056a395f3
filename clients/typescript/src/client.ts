import { Access } from "./access.js";
import { type CallOptions, checkInteger, checkOptions, segment, show } from "./arguments.js";
import { hasCode } from "./errors.js";
import type { Context } from "./handle.js";
import { Inbox } from "./inbox.js";
import { decodeJob, type JobInfo, PAGE_MAX } from "./jobs/info.js";
import {
  type Destination,
  describe,
  encode,
  Message,
  type MessageOptions,
  type PublishAck,
  type SendOptions,
} from "./message.js";
import type { Payload } from "./payload.js";
import type { Platform } from "./platform/platform.js";
import { Producer } from "./producer.js";
import { Queue, type QueueInfo } from "./queue.js";
import { Schedule, type ScheduleInfo } from "./schedule.js";
import { type ConnectOptions, resolveSettings } from "./settings.js";
import { Topic } from "./topic.js";
import { Transport } from "./transport/transport.js";
import { type Camel, camel, type Wire } from "./wire.js";
import type { Handler } from "./worker/job.js";
import type { WorkerOptions } from "./worker/options.js";
import { Worker } from "./worker/worker.js";

/** A registered client, and whether it is online. */
export type ClientInfo = Camel<Wire["Client"]>;
/** A topic as it is listed. */
export type TopicSummary = Camel<Wire["Topic"]>;
/** The consumers of all queues, by queue and then oldest first, and the workers that poll and hold no lease. */
export type Workers = Camel<Omit<Wire["Workers"], "more">>;

export interface RequestOptions
  extends Pick<MessageOptions, "headers" | "contentType" | "key" | "group" | "priority">,
    CallOptions {
  /** How long to wait for the reply, up to 60,000. The request expires then. Default: 10,000. */
  timeoutMs?: number | undefined;
  /** The registered client that the request is from. Default: `anonymous`. */
  sender?: string | undefined;
}

const REQUEST_OPTIONS = ["headers", "contentType", "key", "group", "priority", "timeoutMs", "sender", "signal"];

/**
 * A connection to a cluster that fails over between its servers. One client serves a whole program.
 *
 * Every call is retried for up to the client's `timeoutMs`. It then throws a {@link RejectedError} if nothing was done,
 * and an {@link OutcomeUnknownError} if it may have been.
 */
export class Client {
  /** The caller's identity, and API tokens. */
  readonly access: Access;
  readonly #context: Context;
  readonly #producers = new Map<string, Producer>();
  #closed: Promise<void> | undefined;

  /** @internal */
  constructor(options: ConnectOptions, platform: Platform) {
    const transport = new Transport(resolveSettings(options, platform), platform);
    const producer = new Producer(transport, "anonymous");
    this.#producers.set(producer.sender, producer);
    this.#context = { transport, producer };
    this.access = new Access(transport);
  }

  /** @internal */
  get context(): Context {
    return this.#context;
  }

  queue(name: string): Queue {
    return new Queue(this.#context, name);
  }

  /** Returns a handle for a topic, or for the family of topics that match a filter such as `orders.>`. */
  topic(name: string): Topic {
    return new Topic(this.#context, name);
  }

  /** Returns a handle for the inbox of a registered client. */
  inbox(name: string): Inbox {
    return new Inbox(this.#context, name);
  }

  schedule(name: string): Schedule {
    return new Schedule(this.#context, name);
  }

  /**
   * Creates a worker for queues that exist. Call `run` next.
   *
   * ```ts
   * await client.worker({ emails: sendEmail, images: resize }, { concurrency: 8 }).run();
   * ```
   *
   * @param handlers The name of each queue, and the function to call with each of its jobs.
   */
  worker(handlers: Record<string, Handler>, options: WorkerOptions = {}): Worker {
    return new Worker(this.#context.transport, handlers, options);
  }

  /** Sends a message as the anonymous sender, and resolves when it is durable. See {@link Producer.send}. */
  send(to: Destination, payload: Payload, options?: SendOptions): Promise<PublishAck> {
    return this.#context.producer.send(to, payload, options);
  }

  /** Returns this client's producer for a sender, which is a registered client or `anonymous`. */
  producer(sender = "anonymous"): Producer {
    const producer = this.#producers.get(sender) ?? new Producer(this.#context.transport, sender);
    this.#producers.set(sender, producer);
    return producer;
  }

  /**
   * Sends a request to a client or to a queue of responders, and returns the reply. A request that may have arrived is
   * not repeated at another server.
   *
   * @throws {@link NoReplyError} if there is no reply in time.
   */
  async request(to: string | { queue: string }, payload: Payload, options: RequestOptions = {}): Promise<Message> {
    checkOptions("a request", options, REQUEST_OPTIONS);
    const { timeoutMs: waitMs = 10_000, sender, signal } = options;
    checkInteger("timeoutMs", waitMs, 1, 60_000);
    const body = { ...encode(to, payload, options), from: sender };
    const call = { action: `requesting from ${describe(to)}`, effect: "once", waitMs, signal } as const;
    const route = { method: "POST", path: "/requests", query: { wait: waitMs / 1000 }, body } as const;
    return new Message(await this.#context.transport.request({ ...call, ...route }));
  }

  /** Registers a name unless it is registered, and returns its inbox. Both last until `deregister`. */
  async register(name: string, { signal }: CallOptions = {}): Promise<Inbox> {
    const inbox = this.inbox(name);
    const action = `registering client ${show(name)}`;
    await this.#context.transport.request({ action, method: "POST", path: "/clients", body: { name }, signal });
    return inbox;
  }

  /** Ends a registration, and discards its inbox. */
  async deregister(name: string, { signal }: CallOptions = {}): Promise<void> {
    const { transport } = this.#context;
    const request = {
      action: `deregistering client ${show(name)}`,
      path: `/clients/${segment("client", name)}`,
      signal,
    };
    // With the registration's id, a retry cannot end a newer one.
    const { registration } = await transport.request<Wire["Client"]>({ ...request, method: "GET" });
    await transport.request({ ...request, method: "DELETE", query: { registration } });
  }

  /**
   * Finds a job by its id alone. It returns one entry for each queue in which the caller can read it: none if the job
   * is unknown, and up to 8 if it was published to several queues.
   */
  async findJob(id: number, { signal }: CallOptions = {}): Promise<JobInfo[]> {
    checkInteger("the id of a job", id ?? Number.NaN);
    const request = { action: `finding job ${id}`, method: "GET", path: `/jobs/${id}`, signal } as const;
    try {
      return (await this.#context.transport.request<Wire["FoundJobs"]>(request)).jobs.map(decodeJob);
    } catch (error) {
      if (hasCode(error, "no_such_job")) return [];
      throw error;
    }
  }

  /** Lists the registered clients, sorted by name. */
  clients(options?: CallOptions): Promise<ClientInfo[]> {
    return this.#list<Wire["Client"]>("clients", options);
  }

  /** Lists the queues, sorted by name. */
  queues(options?: CallOptions): Promise<QueueInfo[]> {
    return this.#list<Wire["Queue"]>("queues", options);
  }

  /** Lists the workers of all queues that the caller may monitor. A process has one consumer for each of its queues. */
  async workers({ signal }: CallOptions = {}): Promise<Workers> {
    const consumers: Wire["Workers"]["consumers"] = [];
    for (;;) {
      const query = { limit: PAGE_MAX, after_queue: consumers.at(-1)?.queue, after: consumers.at(-1)?.id };
      const request = { action: "listing workers", method: "GET", path: "/workers", query, signal } as const;
      const page = await this.#context.transport.request<Wire["Workers"]>(request);
      consumers.push(...page.consumers);
      if (!page.more) return camel({ consumers, pollers: page.pollers });
    }
  }

  /** Lists the topics, sorted by name. */
  topics(options?: CallOptions): Promise<TopicSummary[]> {
    return this.#list<Wire["Topic"]>("topics", options);
  }

  /** Lists the schedules, sorted by name. */
  schedules(options?: CallOptions): Promise<ScheduleInfo[]> {
    return this.#list<Wire["Schedule"]>("schedules", options);
  }

  /**
   * Stops the workers and waits for their jobs, ends the iterators, waits for pending sends, and closes the client. A
   * handler must not await it.
   *
   * A program that ends by itself need not call this. One that calls `process.exit` should, or else the cluster keeps
   * its producer for an hour.
   */
  close(): Promise<void> {
    this.#closed ??= this.#close();
    return this.#closed;
  }

  async #close(): Promise<void> {
    const { transport } = this.#context;
    await Promise.all([...transport.resources].map((close) => close()));
    await Promise.all([...this.#producers.values()].map((producer) => producer.close()));
    transport.close();
  }

  async #list<T extends { name: string }>(kind: string, { signal }: CallOptions = {}): Promise<Camel<T>[]> {
    return (await this.#context.transport.list<string, T>(kind, `/${kind}`, signal)).map(camel);
  }
}
