// What replays and cursors share: where they start, and how they read pages.

import { instant, show } from "./arguments.js";
import { invalid } from "./errors.js";
import { Message } from "./message.js";
import { POLL_MS, type Query, type Request } from "./transport/transport.js";
import type { Wire } from "./wire.js";

/** A place in a retained topic: its oldest message, its next one, an offset, an instant, or after a bookmark. */
export type Start = "earliest" | "latest" | { offset: number } | { time: Date } | { bookmark: string };

export interface ReadOptions {
  /** Default: `earliest`. */
  start?: Start | undefined;
  /** Whether to wait for new messages at the end of the topic, instead of ending. Default: true. */
  follow?: boolean | undefined;
  /** Told how many messages were removed before they were read. Default: the client's logger gets a warning. */
  onMissed?: ((count: number) => void) | undefined;
  /** Ends the iteration, without an error. */
  signal?: AbortSignal | undefined;
}

export const READ_OPTIONS = ["start", "follow", "onMissed", "signal"];

export function encodeStart(start: Start = "earliest"): Query {
  if (start === "earliest" || start === "latest") return { start };
  if (typeof start === "object" && start !== null) {
    if ("offset" in start && start.offset !== undefined) return { offset: start.offset };
    if ("time" in start && start.time !== undefined) return { time: instant("start.time", start.time) };
    if ("bookmark" in start && start.bookmark !== undefined) return { bookmark: start.bookmark };
  }
  throw invalid(`start must be "earliest", "latest", { offset }, { time } or { bookmark }, but is ${show(start)}`);
}

/** A message of a retained topic. */
export class TopicMessage extends Message {
  /** The place after this message. Pass it as `start: { bookmark }` to continue there. */
  readonly bookmark: string;

  /** @internal */
  constructor(wire: Wire["Delivery"], page: Wire["TopicMessages"]) {
    super(wire);
    // A bookmark is the id of the topic's log, and an offset.
    this.bookmark = page.bookmark.replace(/\d+$/, String(wire.offset));
  }
}

/** Yields pages from `start` on. Once it has the first, it waits out any outage. */
export async function* readPages(
  get: (request: Partial<Request>) => Promise<Wire["TopicMessages"]>,
  start: Query,
  follow: boolean,
  onMissed: (count: number) => void,
): AsyncGenerator<Wire["TopicMessages"]> {
  // The first request does not wait, so that a retry of it cannot move `latest`.
  let page = await get({ query: { ...start, limit: 1000 } });
  for (;;) {
    if (page.missed > 0) onMissed(page.missed);
    yield page;
    if (!follow && page.up_to >= page.end) return;
    const waitMs = follow ? POLL_MS : 0;
    const query = { bookmark: page.bookmark, limit: 1000, wait: waitMs / 1000 };
    page = await get({ query, waitMs, timeoutMs: Number.POSITIVE_INFINITY });
  }
}
