import { type CallOptions, checkOptions, show } from "./arguments.js";
import { Cursor, type CursorInfo } from "./cursor.js";
import { hasCode } from "./errors.js";
import { type Context, Handle } from "./handle.js";
import { Message, type PublishAck, type SendOptions } from "./message.js";
import { encodeStart, READ_OPTIONS, type ReadOptions, readPages, TopicMessage } from "./pages.js";
import type { Payload } from "./payload.js";
import { iterate } from "./transport/iterate.js";
import type { Request } from "./transport/transport.js";
import { type Camel, camel, snake, type Wire } from "./wire.js";

/** The limits of a retained topic. The oldest messages are removed first. */
export type Retention = Camel<Wire["Retention"]>;
/** A topic's retention, offsets and statistics, if it is retained. */
export type TopicInfo = Camel<Wire["TopicDetails"]>;

/**
 * A topic, such as `orders.new.eu`. Publishing needs no topic, and subscribing or retaining creates it. Queues and
 * inboxes subscribe with their own `subscribe`.
 *
 * A handle for a filter, such as `orders.>`, is a family. Retaining it keeps all matching topics as one history.
 */
export class Topic extends Handle {
  /** @internal */
  constructor(context: Context, name: string) {
    super(context, "topic", name);
  }

  /** Publishes a message as the anonymous sender, and resolves when it is durable. See {@link Producer.send}. */
  publish(payload: Payload, options?: SendOptions): Promise<PublishAck> {
    return this.context.producer.send({ topic: this.name }, payload, options);
  }

  async info({ signal }: CallOptions = {}): Promise<TopicInfo> {
    return camel(await this.call<Wire["TopicDetails"]>("reading", "GET", "", { signal }));
  }

  /** Deletes the topic with its messages, its cursors, and the subscriptions that name it without wildcards. */
  async delete({ signal }: CallOptions = {}): Promise<void> {
    await this.call("deleting", "DELETE", "", { signal });
  }

  /** Keeps the messages that are published from now on. Calling it again replaces all limits. */
  async retain(retention: Retention = {}, { signal }: CallOptions = {}): Promise<void> {
    checkOptions("retain", retention, ["maxAgeMs", "maxMessages", "maxBytes", "lastPerKey"]);
    await this.call("retaining", "PUT", "/retention", { body: snake(retention), signal });
  }

  /** Deletes the stored messages and the cursors, and keeps no more. Subscriptions stay. */
  async stopRetaining({ signal }: CallOptions = {}): Promise<void> {
    await this.call("ending the retention of", "DELETE", "/retention", { signal });
  }

  /** Removes the retained messages, and returns their number. */
  async purge({ signal }: CallOptions = {}): Promise<number> {
    return (await this.call<Wire["Removed"]>("purging", "DELETE", "/messages", { signal, effect: "once" })).removed;
  }

  /** Returns the last retained message that has `key`, if there is one. */
  async lastWithKey(key: string, { signal }: CallOptions = {}): Promise<Message | undefined> {
    try {
      const [message] = (await this.#page({ query: { key: String(key) }, signal })).messages;
      return message && new Message(message);
    } catch (error) {
      if (hasCode(error, "no_such_key")) return undefined;
      throw error;
    }
  }

  /**
   * Iterates over the retained messages and then the new ones, each once, through failovers. To continue later, store a
   * message's `bookmark`, or use a `cursor`.
   */
  read(options: ReadOptions = {}): AsyncGenerator<TopicMessage, void, undefined> {
    checkOptions("read", options, READ_OPTIONS);
    const { transport } = this.context;
    const warn = (count: number) => transport.warn(`${count} messages of topic ${show(this.name)} were removed unread`);
    const { follow = true, onMissed = warn } = options;
    const start = encodeStart(options.start);
    return iterate(transport, options.signal, ({ signal }) => {
      return messagesOf(readPages((request) => this.#page({ ...request, signal }), start, follow, onMissed));
    });
  }

  /** Returns a handle for a named position that the cluster stores. */
  cursor(name: string): Cursor {
    return new Cursor(this.context, name, this.path);
  }

  async cursors({ signal }: CallOptions = {}): Promise<CursorInfo[]> {
    return camel(
      await this.context.transport.list<"cursors", Wire["Cursor"]>("cursors", `${this.path}/cursors`, signal),
    );
  }

  #page(request: Partial<Request>): Promise<Wire["TopicMessages"]> {
    return this.call("reading", "GET", "/messages", request);
  }
}

async function* messagesOf(pages: AsyncIterable<Wire["TopicMessages"]>): AsyncGenerator<TopicMessage> {
  for await (const page of pages) {
    for (const message of page.messages) yield new TopicMessage(message, page);
  }
}
