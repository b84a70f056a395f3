// The leases of one of the cluster's consumers. This module does no I/O.

import { backoff } from "../async.js";
import type { Wire } from "../wire.js";
import { giveUp, RELEASE, RETURN, retry, type Settlement } from "./verdicts.js";

const SETTLEMENTS_MAX = 1024;
/** The space for the settlements of one frame. A larger result gets a frame of its own. */
const FRAME_BYTES_MAX = 300 << 10;
const SETTLEMENT_BYTES = 48;
/** The longest pause before results are offered to a full cluster again, in milliseconds. */
export const FULL_PAUSE_MAX = 1000;

/** One delivery of a job. */
export interface Lease {
  readonly message: Wire["TaggedMessage"];
  readonly arrived: number;
  /** Whether the queue promises never to start a job twice. */
  readonly startsOnce: boolean;
  /** Set while the job runs. Called if it is cancelled, or if the lease ends without a settlement by this worker. */
  onLost: ((status: Wire["LeaseStatus"]) => void) | undefined;
}

/** Whether the cluster must record a job's start before it runs, in case the job kills the process at once. */
function needsDurableStart({ message, startsOnce }: Lease): boolean {
  return message.delivery_count > 1 || startsOnce;
}

interface Entry {
  /** Missing if the job was not delivered to this process. */
  lease?: Lease;
  tag: number;
  /** The last tag, if the entry is for a range. */
  to?: number;
  settlement: Settlement;
}

type Frame = Omit<Wire["SettleFrame"], "id">;

/** A frame that has no answer yet. */
interface InFlight {
  entries: Entry[];
  started: number;
  revision: number;
  sentAt: number;
  /** When it was sent, if it extends all leases. */
  extendsFrom: number | undefined;
}

export class Leases {
  /** The jobs that have not started, in the order of their tags. */
  waiting: Lease[] = [];
  /** The leases to extend, by tag in ascending order: those of waiting and running jobs, and of unstored results. */
  readonly #held = new Map<number, Lease>();
  /** The duration of a lease in milliseconds. */
  duration = 0;
  /** How long the last answer took, in milliseconds. */
  roundTrip = 0;
  /** The size of the largest recent delivery. It stays small if the queue is limited or nearly empty. */
  burst = 0;
  #received = 0;
  /** The highest tag to report as started, and the highest that the cluster has recorded. */
  started = 0;
  #startedDurable = 0;
  /** A consumer attaches with a limit of 1. Each change has a revision. */
  #limit = 1;
  #revision = 0;
  #revisionDurable = 0;
  #unsent: Entry[] = [];
  #inFlight: InFlight | undefined;
  /** Results for which the cluster had no room. They are offered again at `#deferredUntil`. */
  #deferred: Entry[] = [];
  #deferredUntil = Number.POSITIVE_INFINITY;
  #deferrals = 0;
  #extendAt = Number.POSITIVE_INFINITY;
  #hasJustExtended = false;
  /** All leases last until this time, because an extension was answered. */
  #extendedUntil = 0;
  /** The leases that arrived before this time may have been lost with a connection. */
  #resumedAt = 0;
  /** Results that find no room are released instead of being kept. */
  isAbandoning = false;
  /** Set once the consumer has ended. Takes each lease under which no handler runs any more. */
  onStopped: ((lease: Lease) => void) | undefined;

  /** @param onRefused Told of a job whose settlement came after the end of its lease. */
  constructor(private readonly onRefused: (lease: Lease, status: string) => void) {}

  /** Whether every settlement has its outcome. */
  get isSettled(): boolean {
    return this.#unsent.length === 0 && this.#deferred.length === 0 && !this.#inFlight?.entries.length;
  }

  /** Whether a timer may have something to do. */
  get isBusy(): boolean {
    return this.#held.size > 0 || !this.isSettled;
  }

  /** Whether a handler still runs under one of the leases. */
  get hasRunning(): boolean {
    return [...this.#held.values()].some((lease) => lease.onLost);
  }

  /** The tokens of the leases whose settlement has no outcome yet. */
  get unconfirmed(): string[] {
    const entries = [...(this.#inFlight?.entries ?? []), ...this.#unsent, ...this.#deferred];
    return entries.flatMap(({ lease }) => lease?.message.lease ?? []);
  }

  /** Whether a job waits for the cluster to record its start. */
  get awaitsStart(): boolean {
    return this.started > this.#startedDurable && this.waiting.some(({ message }) => message.tag === this.started);
  }

  /** How long the frame in flight has waited for its answer, in milliseconds. */
  unansweredFor(now: number): number {
    return now - (this.#inFlight?.sentAt ?? now);
  }

  setLimit(limit: number): void {
    if (limit !== this.#limit) this.#revision++;
    this.#limit = limit;
  }

  /** Sets the limit to 0 for good, whichever revisions another process has used. */
  shut(): void {
    this.#limit = 0;
    this.#revision = Number.MAX_SAFE_INTEGER;
  }

  receive(now: number, messages: Wire["TaggedMessage"][], startsOnce: boolean): void {
    this.burst = Math.max(messages.length, this.burst * 0.9);
    for (const message of messages) {
      if (message.tag <= this.#received) continue;
      const lease = { message, arrived: now, startsOnce, onLost: undefined };
      this.#received = message.tag;
      this.#held.set(message.tag, lease);
      this.waiting.push(lease);
    }
    this.#extendAt = Math.min(this.#extendAt, now + this.duration / 3);
  }

  /** Takes the first waiting job that `canStart` accepts, if it is safe to start. `room` jobs may start now. */
  take(now: number, room: number, canStart: (lease: Lease) => boolean): Lease | undefined {
    for (;;) {
      const index = this.waiting.findIndex(canStart);
      const lease = this.waiting[index];
      if (!lease) return undefined;
      const { tag, ttl_ms } = lease.message;
      const hasExpired = typeof ttl_ms === "number" && lease.arrived + ttl_ms <= now;
      if (!hasExpired) {
        const validUntil = lease.arrived < this.#resumedAt ? 0 : lease.arrived + reliablePart(this.duration);
        // Only an extension tells whether the lease still runs, because an outage of the cluster prolongs it.
        if (Math.max(validUntil, this.#extendedUntil) <= now) {
          if (this.#inFlight?.extendsFrom === undefined) this.#extendAt = 0;
          return undefined;
        }
        this.started = Math.max(this.started, tag);
        if (needsDurableStart(lease) && this.#startedDurable < tag) {
          // One report covers the following jobs that need it too. A crash counts against every job that it covers.
          for (const next of this.waiting.slice(index, index + room)) {
            if (!needsDurableStart(next)) break;
            if (canStart(next)) this.started = Math.max(this.started, next.message.tag);
          }
          return undefined;
        }
      }
      if (index === 0) this.waiting.shift();
      else this.waiting.splice(index, 1);
      if (!hasExpired) return lease;
      this.settle(lease, RELEASE);
    }
  }

  /** Gives back the waiting jobs for which `how` returns a settlement. */
  giveBack(how: (lease: Lease) => Settlement | undefined): void {
    this.waiting = this.waiting.filter((lease) => {
      const settlement = how(lease);
      if (settlement) this.settle(lease, settlement);
      return !settlement;
    });
  }

  /** Queues the end of a lease. One with a result is extended until the result is stored. */
  settle(lease: Lease, settlement: Settlement): void {
    const { tag } = lease.message;
    if (hasResult(settlement)) lease.onLost = undefined;
    else this.forget(lease);
    this.#unsent.push({ lease, tag, settlement });
  }

  /** Queues the end of leases that no handler of this process has. A range must not overlap an unsent settlement. */
  settleTags(settlement: Settlement, tag: number, to?: number): void {
    this.#unsent.push({ tag, to, settlement });
  }

  /** Stops extending a lease. */
  forget(lease: Lease): void {
    lease.onLost = undefined;
    this.#held.delete(lease.message.tag);
  }

  /** Queues a report of progress, in place of an unsent one. */
  reportProgress(lease: Lease, progress: string): void {
    const earlier = this.#unsent.findLast((entry) => entry.lease === lease);
    const settlement = { action: "progress", progress } as const;
    if (earlier) earlier.settlement = settlement;
    else this.#unsent.push({ lease, tag: lease.message.tag, settlement });
  }

  /** Records that the cluster has ended these leases, or cancelled their jobs. */
  lose({ from, to, status }: Wire["TagStatus"]): void {
    this.waiting = this.waiting.filter(({ message }) => message.tag < from || message.tag > to);
    if (status === "cancelled") {
      for (let tag = from; tag <= to; tag++) this.#cancel(tag);
      return;
    }
    const lost: Lease[] = [];
    for (const [tag, lease] of this.#held) {
      if (tag > to) break;
      if (tag >= from) lost.push(lease);
    }
    for (const lease of lost) {
      const { onLost } = lease;
      this.forget(lease);
      onLost?.(status);
    }
  }

  /** A cancelled job keeps its key and its slot until its lease is settled, which waits for its handler. */
  #cancel(tag: number): void {
    const onLost = this.#held.get(tag)?.onLost;
    if (onLost) {
      onLost("cancelled");
    } else {
      this.#held.delete(tag);
      this.settleTags(RETURN, tag);
    }
  }

  /** Returns a frame with the unsent settlements, for a process that is exiting and reads no more answers. */
  lastFrame(): Frame {
    return { type: "settle", started: this.started, settlements: coalesce(this.#sortUnsent())[0] };
  }

  /** Returns the next frame to send. There is at most one without an answer, so that the next collects more. */
  nextFrame(now: number): Frame | undefined {
    if (this.#inFlight) return undefined;
    if (now >= this.#deferredUntil) {
      this.#unsent = this.#unsent.concat(this.#deferred.splice(0));
      this.#deferredUntil = Number.POSITIVE_INFINITY;
    }
    if (this.#held.size === 0) this.#extendAt = Number.POSITIVE_INFINITY;
    // Under leases that are shorter than a few round trips, extensions and settlements take turns.
    const isExtension = now >= this.#extendAt && !(this.#hasJustExtended && this.#unsent.length > 0);
    const hasLimit = this.#revision > this.#revisionDurable;
    if (!isExtension && !hasLimit && this.#unsent.length === 0 && this.started <= this.#startedDurable)
      return undefined;

    const { started } = this;
    const revision = this.#revision;
    const [settlements, count] = isExtension ? [this.#extensions(), 0] : coalesce(this.#sortUnsent());
    if (isExtension) this.#extendAt = Number.POSITIVE_INFINITY;
    this.#hasJustExtended = isExtension;
    const entries = this.#unsent.splice(0, count);
    this.#inFlight = { entries, started, revision, sentAt: now, extendsFrom: isExtension ? now : undefined };
    return { type: "settle", started, prefetch: hasLimit ? { revision, limit: this.#limit } : undefined, settlements };
  }

  /** Sorts by tag. A frame may name a tag only once, so a report of progress gives way to what has followed it. */
  #sortUnsent(): Entry[] {
    const sorted = this.#unsent.sort((a, b) => a.tag - b.tag);
    this.#unsent = sorted.filter((entry, index) => entry.tag !== sorted[index + 1]?.tag);
    return this.#unsent;
  }

  /** Extends the held leases, and those that have not arrived yet, which may be old after a failover. */
  #extensions(): Wire["SettlementRequest"][] {
    const ranges: { from: number; to: number; action: "extend" }[] = [];
    for (const tag of [...this.#held.keys(), this.#received + 1]) {
      const last = ranges.at(-1);
      // Beyond the limit of a frame, the last range also covers leases that have ended, which is harmless.
      if (last && (last.to + 1 === tag || ranges.length === SETTLEMENTS_MAX)) last.to = tag;
      else ranges.push({ from: tag, to: tag, action: "extend" });
    }
    return ranges.map((range) => (range.to > this.#received ? { ...range, to: Number.MAX_SAFE_INTEGER } : range));
  }

  /** Applies the answer to the frame in flight. */
  onSettled(now: number, statuses: Wire["TagStatus"][]): void {
    if (!this.#inFlight) return;
    const { entries, started, revision, sentAt, extendsFrom } = this.#inFlight;
    this.roundTrip = now - sentAt;
    this.#inFlight = undefined;
    this.#startedDurable = started;
    this.#revisionDurable = revision;
    if (extendsFrom !== undefined) {
      this.#extendedUntil = extendsFrom + reliablePart(this.duration);
      this.#extendAt = Math.min(this.#extendAt, extendsFrom + this.duration / 3);
      for (const range of statuses) if (range.status !== "leased" && range.status !== "not_granted") this.lose(range);
    }
    let index = 0;
    for (const entry of entries) {
      while ((statuses[index]?.to ?? entry.tag) < entry.tag) index++;
      const status = statuses[index]?.status ?? "forgotten";
      if (entry.settlement.action === "progress") {
        if (status !== "leased") this.lose({ from: entry.tag, to: entry.tag, status });
      } else if (status === "backpressure") {
        this.#defer(now, entry);
      } else if (entry.settlement.action === "ack") {
        this.#held.delete(entry.tag);
        if (status !== "acked" && entry.lease) this.onRefused(entry.lease, status);
        else if (hasResult(entry.settlement)) this.#deferrals = 0;
      }
    }
  }

  /** Keeps the results of the frame in flight, for which a disk had no room. Returns whether it had any. */
  onDiskFull(now: number): boolean {
    const entries = this.#inFlight?.entries ?? [];
    if (!entries.some((entry) => hasResult(entry.settlement))) return false;
    this.#inFlight = undefined;
    this.#unsent = [...entries.filter((entry) => !hasResult(entry.settlement)), ...this.#unsent];
    for (const entry of entries) if (hasResult(entry.settlement)) this.#defer(now, entry);
    return true;
  }

  #defer(now: number, entry: Entry): void {
    if (this.isAbandoning) {
      if (entry.lease) this.settle(entry.lease, giveUp(entry.lease.startsOnce, "there was no room for its result"));
      else this.settleTags(retry("there was no room for its result"), entry.tag);
      return;
    }
    if (this.#deferred.length === 0) this.#deferredUntil = now + backoff(this.#deferrals++, FULL_PAUSE_MAX);
    this.#deferred.push(entry);
  }

  /** Prepares to resend what has no answer, which is safe because a lease ends only once. */
  onDisconnect(now: number): void {
    this.#unsent = [...(this.#inFlight?.entries ?? []), ...this.#unsent];
    this.#inFlight = undefined;
    this.#resumedAt = now;
    this.#extendedUntil = this.#extendAt = 0;
  }

  /** Like `end`, for a consumer that may still have leases. Running jobs go to `onStopped` when their handlers end. */
  abandon(onStopped: (lease: Lease) => void): void {
    const entries = [...(this.#inFlight?.entries ?? []), ...this.#unsent, ...this.#deferred];
    const leases = new Set([...this.#held.values(), ...entries.flatMap(({ lease }) => lease ?? [])]);
    const stopped = [...leases].filter((lease) => !lease.onLost);
    this.onStopped = onStopped;
    this.end();
    for (const lease of stopped) onStopped(lease);
  }

  /** Loses all leases, because the consumer has ended. Returns the number of acks that have no outcome. */
  end(): number {
    const entries = [...(this.#inFlight?.entries ?? []), ...this.#unsent.splice(0), ...this.#deferred.splice(0)];
    this.#inFlight = undefined;
    this.lose({ from: 1, to: this.#received, status: "expired" });
    return entries.filter((entry) => entry.settlement.action === "ack").length;
  }
}

/** The part of a lease that the client relies on. The rest allows for transit time and clock drift. */
function reliablePart(duration: number): number {
  return duration * 0.9;
}

function hasResult(settlement: Settlement): boolean {
  return settlement.result !== undefined || settlement.result_base64 !== undefined;
}

/** Merges as many of the sorted `entries` into ranges as fit one frame. Returns those and the number of entries. */
function coalesce(entries: Entry[]): [Wire["SettlementRequest"][], number] {
  const ranges: Wire["SettlementRequest"][] = [];
  let bytes = 0;
  for (const [index, { tag, to, settlement }] of entries.entries()) {
    const last = ranges.at(-1);
    const previous = entries[index - 1];
    if (last && previous?.tag === tag - 1 && previous.settlement === settlement) {
      last.to = to ?? tag;
      continue;
    }
    const text = settlement.result ?? settlement.result_base64 ?? settlement.reason ?? settlement.progress ?? "";
    // A character has at most three bytes of UTF-8.
    bytes += SETTLEMENT_BYTES + text.length * 3;
    if (index > 0 && (ranges.length === SETTLEMENTS_MAX || bytes > FRAME_BYTES_MAX)) return [ranges, index];
    ranges.push({ from: tag, to, ...settlement });
  }
  return [ranges, entries.length];
}
