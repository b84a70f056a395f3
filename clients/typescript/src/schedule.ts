import { type CallOptions, checkOptions, milliseconds, show } from "./arguments.js";
import { randomId } from "./async.js";
import { invalid } from "./errors.js";
import { type Context, Handle } from "./handle.js";
import { encode, type MessageOptions } from "./message.js";
import type { Payload } from "./payload.js";
import { type Camel, camel, type Wire } from "./wire.js";

/** A schedule's definition, its next occurrences, and what it has done so far. */
export type ScheduleInfo = Camel<Wire["Schedule"]>;

/** When a schedule sends, and the options of its message. Give either `cron` or `everyMs`. */
export interface ScheduleOptions extends Omit<MessageOptions, "delayMs" | "deliverAt" | "mandatory"> {
  /** Five fields from the minute to the day of the week, or six with the second first. */
  cron?: string | undefined;
  /** The time zone of `cron`, such as `Europe/Paris`. Default: UTC. */
  zone?: string | undefined;
  /** An interval of at least 1,000. The occurrences are its multiples since the Unix epoch. */
  everyMs?: number | undefined;
  /** Which of the occurrences that were missed in an outage are sent afterwards. */
  missed?: Wire["MissedPolicy"] | undefined;
  /** How late an occurrence must be to count as missed. */
  missedAfterMs?: number | undefined;
  /** What happens while the job of the previous occurrence has not ended. */
  overlap?: Wire["OverlapPolicy"] | undefined;
}

/** A schedule's message and timing. The payload and the headers may have 12 KiB together. */
export interface ScheduleDefinition extends ScheduleOptions {
  to: { queue: string } | { topic: string };
  /** Default: empty. */
  payload?: Payload | undefined;
}

const TIMING = ["cron", "zone", "everyMs", "missed", "missedAfterMs", "overlap"];
const MESSAGE = ["to", "payload", "headers", "contentType", "key", "group", "priority", "ttlMs"];

export function encodeSchedule(name: string, definition: ScheduleDefinition): Wire["ScheduleRequest"] {
  checkOptions("a schedule", definition, [...TIMING, ...MESSAGE]);
  const { to, payload = "", cron, zone, everyMs, missed, missedAfterMs, overlap } = definition;
  if ((cron === undefined) === (everyMs === undefined))
    throw invalid(`give schedule ${show(name)} either cron or everyMs`);
  return {
    ...encode(to, payload, definition),
    cron,
    zone,
    missed,
    overlap,
    every_ms: milliseconds("everyMs", everyMs),
    missed_after_ms: milliseconds("missedAfterMs", missedAfterMs),
  };
}

/** A message that the cluster sends once for each occurrence, through failovers and with no program running. */
export class Schedule extends Handle {
  /** @internal */
  constructor(context: Context, name: string) {
    super(context, "schedule", name);
  }

  /** Creates or replaces the schedule. Every program can call this at its start. A paused schedule stays paused. */
  async put(definition: ScheduleDefinition, { signal }: CallOptions = {}): Promise<ScheduleInfo> {
    const body = encodeSchedule(this.name, definition);
    return camel(await this.call<Wire["Schedule"]>("putting", "PUT", "", { body, signal }));
  }

  async info({ signal }: CallOptions = {}): Promise<ScheduleInfo> {
    return camel(await this.call<Wire["Schedule"]>("reading", "GET", "", { signal }));
  }

  /** Stops sending. The occurrences until `resume` do not count as missed. */
  async pause({ signal }: CallOptions = {}): Promise<void> {
    await this.call("pausing", "POST", "/pause", { signal });
  }

  async resume({ signal }: CallOptions = {}): Promise<void> {
    await this.call("resuming", "POST", "/resume", { signal });
  }

  /** Sends the message now, even if the schedule is paused, and returns its id. */
  async runNow({ signal }: CallOptions = {}): Promise<number> {
    const headers = { "idempotency-key": randomId() };
    return (await this.call<Wire["ScheduleRun"]>("running", "POST", "/run", { headers, signal })).message_id;
  }

  /** Deletes the schedule. The messages that it has sent stay. */
  async delete({ signal }: CallOptions = {}): Promise<void> {
    await this.call("deleting", "DELETE", "", { signal });
  }
}
