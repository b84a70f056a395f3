import { type CallOptions, checkOptions, show } from "./arguments.js";
import { abortable, type Batcher, ignore } from "./async.js";
import { type Context, Handle } from "./handle.js";
import { encodeAll, type Outgoing } from "./message.js";
import { encodeStart, READ_OPTIONS, type ReadOptions, readPages, type Start, TopicMessage } from "./pages.js";
import type { DeclaredQueues } from "./transport/declared-queues.js";
import { confirmations, iterate } from "./transport/iterate.js";
import type { Query, Request } from "./transport/transport.js";
import { type Camel, camel, type Wire } from "./wire.js";

/** A cursor's position and lag. */
export type CursorInfo = Camel<Wire["Cursor"]>;

export interface CursorOptions extends ReadOptions {
  /** Where the cursor is created if it does not exist. Default: `earliest`. */
  start?: Start | undefined;
  /** The registered client that the messages of `ackAndSend` are from. Default: `anonymous`. */
  sender?: string | undefined;
}

/** What the messages of one consumer share. */
interface Opened {
  declared: DeclaredQueues;
  commits: Batcher<number>;
  send(offset: number, messages: Wire["Part"][], signal: AbortSignal | undefined): Promise<void>;
}

/** A message that is read through a cursor. Unless it is committed, the cursor's next consumer gets it again. */
export class CursorMessage extends TopicMessage {
  readonly #opened: Opened;

  /** @internal */
  constructor(wire: Wire["Delivery"], page: Wire["TopicMessages"], opened: Opened) {
    super(wire, page);
    this.#opened = opened;
  }

  /**
   * Advances the cursor past this message and all before it, and resolves when that is durable. Awaiting it is
   * optional: the end of the iteration waits for all commits, and the iterator throws if one has failed. Until then,
   * commits wait out any outage.
   */
  commit(): Promise<void> {
    return this.#opened.commits.add(this.offset);
  }

  /** Commits this message and sends up to 32 others: all of it exactly once, or none. Await it before the next. */
  async ackAndSend(messages: readonly Outgoing[], { signal }: CallOptions = {}): Promise<void> {
    const parts = encodeAll(messages);
    const send = () => this.#opened.send(this.offset, parts, signal);
    await abortable(this.#opened.declared.send(messages, send), signal);
  }
}

/** A consumer's progress in a retained topic, which the cluster stores under a name. */
export class Cursor extends Handle {
  /** @internal */
  constructor(context: Context, name: string, topicPath: string) {
    super(context, "cursor", name, topicPath);
  }

  async info({ signal }: CallOptions = {}): Promise<CursorInfo> {
    return camel(await this.call<Wire["Cursor"]>("reading", "GET", "", { signal }));
  }

  /** Moves or creates the cursor. Its consumer, if it has one, gets a {@link FencedError}. */
  async move(to: Start, { signal }: CallOptions = {}): Promise<CursorInfo> {
    return camel(await this.call<Wire["Cursor"]>("moving", "PUT", "", { body: encodeStart(to), signal }));
  }

  async delete({ signal }: CallOptions = {}): Promise<void> {
    await this.call("deleting", "DELETE", "", { signal });
  }

  /**
   * Iterates over the messages after the committed position, through failovers, as the cursor's only consumer. Leaving
   * the loop waits for the commits, and closes the cursor.
   *
   * @throws {@link FencedError} if another consumer takes over, or with the code `cursor_moved` if the cursor is moved.
   */
  consume(options: CursorOptions = {}): AsyncGenerator<CursorMessage, void, undefined> {
    checkOptions("consume", options, [...READ_OPTIONS, "sender"]);
    const { transport } = this.context;
    const warn = (count: number) => transport.warn(`cursor ${show(this.name)} has missed ${count} removed messages`);
    const { follow = true, onMissed = warn, sender } = options;
    const start = encodeStart(options.start);
    const path = `${this.path}/commit`;
    let opening: Promise<Wire["OpenedCursor"]> | undefined;
    let opened: Opened | undefined;

    const open = () => this.call<Wire["OpenedCursor"]>("opening", "POST", "/open", { body: start });
    const bind = (epoch: number, iteration: AbortController) => this.#bind(epoch, sender, iteration);
    const read = (epoch: number, signal: AbortSignal) => (request: Partial<Request>) => {
      const query: Query = { ...request.query, epoch };
      return this.call<Wire["TopicMessages"]>("reading", "GET", "/messages", { ...request, query, signal });
    };
    async function* messages(iteration: AbortController) {
      const { signal } = iteration;
      signal.throwIfAborted();
      opening = open();
      const { epoch, bookmark } = await opening;
      opened = bind(epoch, iteration);
      for await (const page of readPages(read(epoch, signal), { bookmark }, follow, onMissed)) {
        for (const message of page.messages) yield new CursorMessage(message, page, opened);
      }
    }
    return iterate(transport, options.signal, messages, async () => {
      const cursor = await opening?.catch(ignore);
      if (!cursor) return;
      await opened?.commits.idle();
      // A commit never moves a cursor back.
      const body = { epoch: cursor.epoch, up_to: cursor.committed, close: true };
      await transport.tryRequest({ action: "closing a cursor", method: "POST", path, body });
      if (opened?.commits.error) throw opened.commits.error;
    });
  }

  #bind(epoch: number, from: string | undefined, iteration: AbortController): Opened {
    const commit = async (body: Omit<Wire["CommitRequest"], "epoch">, signal?: AbortSignal) => {
      await this.call("committing", "POST", "/commit", { body: { ...body, epoch }, signal });
    };
    return {
      declared: this.context.transport.declared,
      commits: confirmations(iteration, (offsets) => commit({ up_to: offsets.reduce((a, b) => Math.max(a, b)) })),
      send: (offset, send, signal) => commit({ up_to: offset, from, send }, signal),
    };
  }
}
