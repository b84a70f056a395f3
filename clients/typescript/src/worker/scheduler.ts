// The decisions of one worker: which job may start, how many leases each queue may grant, and what is given back. They
// follow those of the Rust worker, in crates/client/src/session/worker.rs.

import { type Handler, Run, type Source } from "./job.js";
import type { Lease } from "./leases.js";
import { Pace } from "./pace.js";
import { RETURN, type Settlement } from "./verdicts.js";

/** A job that has not started this long after its arrival is given back. All durations here are in milliseconds. */
const WAIT_MAX = 250;
/** How long a free slot is kept for a queue that has missed its turn. It may have no job left. */
const RESERVATION_MAX = 100;
/** With weights, a slot is instead kept for this long and three round trips. */
const RESERVATION_MIN = 10;
/** An unanswered frame counts as a round trip of at most this, so that a hung connection does not stop other queues. */
const LATE_ROUND_TRIP_MAX = 75;
/** For a job whose id or key is still running. If it were returned, it would come back at once. */
const CONFLICT: Settlement = { action: "postpone", delay_ms: 1000 };
/** After a group of suspects, the other queues get at least this long to deliver their jobs. */
const RECESS_MIN = 250;
/** How long the other queues are held back for a suspect at first. Each time that their jobs outlast it, it doubles. */
const DRAIN_MIN = 30_000;
export const PREFETCH_MAX = 65_536;

/** One of a worker's queues. */
export class Lane {
  /** The running jobs, by id. */
  readonly runs = new Map<number, Run>();
  readonly keys = new Set<string>();
  suspects = 0;
  pace = new Pace();
  /** Its queue probably has a job: it has given one back for lack of a slot or, with weights, has just started one. */
  expectsJob = false;
  /** When a free slot is kept for it. */
  reservation: { since: number; duration: number } | undefined;
  /** With weights: no slot is kept for it before this time, because the last one stayed unused. */
  reservesFrom = 0;
  /** With weights: its starts divided by its weight. The lane with the lowest is asked first (stride scheduling). */
  pass = 0;

  constructor(
    readonly source: Source,
    readonly handler: Handler,
    readonly weight: number,
  ) {}

  get hasWaitingSuspect(): boolean {
    return this.source.consumer.leases.waiting[0]?.message.suspect === true;
  }

  conflictsWith({ message }: Lease): boolean {
    return this.runs.has(message.message_id) || (typeof message.key === "string" && this.keys.has(message.key));
  }
}

export class Scheduler {
  running = 0;
  /** The index of the lane that is asked first for the next job. */
  #turn = 0;
  /** Holds back the other queues until their jobs have ended, so that a suspect of `lane` can run. */
  #drain: { lane: Lane; until: number } | undefined;
  #drainMax = DRAIN_MIN;
  /** The turn of the other queues between two groups of suspects. While they have jobs, it is as long as a group. */
  #recess: { since: number; until: number } | undefined;
  /** The lanes by their pass, if the worker has weights. */
  readonly #byPass: Lane[] | undefined;

  /** @param toStart How many jobs may still start. It is 0 once the worker has stopped. */
  constructor(
    readonly lanes: Lane[],
    public concurrency: number,
    public toStart: number,
    private readonly jobTimeoutMs: number | undefined,
    hasWeights: boolean,
  ) {
    this.#byPass = hasWeights ? [...lanes] : undefined;
  }

  /** Whether `tick` may have something to do. */
  get isBusy(): boolean {
    const isLaneBusy = (lane: Lane) => lane.pace.isMeasuring || lane.source.consumer.leases.isBusy;
    return this.running > 0 || this.#drain !== undefined || this.lanes.some(isLaneBusy);
  }

  /** Starts the next job that can run, taking the queues in turn or by their weights. */
  next(now: number): [Lane, Run] | undefined {
    if (this.toStart === 0) return undefined;
    for (const lane of this.lanes) this.#noteSuspect(now, lane);
    if (this.running >= this.concurrency) return undefined;
    const exclusive = this.#exclusiveLane();
    for (let step = 0; step < this.lanes.length; step++) {
      const index = (this.#turn + step) % this.lanes.length;
      const lane = (this.#byPass?.[step] ?? this.lanes[index]) as Lane;
      const { consumer } = lane.source;
      // While the consumer resumes, its leases may have ended with the grace period.
      if ((exclusive && exclusive !== lane) || !consumer.isAttached) continue;
      const isAlone = this.running === lane.runs.size && !this.#recess;
      const canStart = (it: Lease) => !lane.conflictsWith(it) && (isAlone || !it.message.suspect);
      const lease = consumer.leases.take(now, Math.min(this.concurrency - this.running, this.toStart), canStart);
      if (!lease && this.#reserves(now, lane)) return undefined;
      if (!lease) continue;
      lane.expectsJob = this.#byPass !== undefined;
      lane.reservation = undefined;
      this.#charge(lane);
      const { message_id, key, suspect } = lease.message;
      const run = new Run(lane.source, lease, now, this.jobTimeoutMs);
      lane.runs.set(message_id, run);
      if (typeof key === "string") lane.keys.add(key);
      if (suspect) {
        lane.suspects++;
        this.#drain = undefined;
        this.#drainMax = DRAIN_MIN;
      }
      this.running++;
      this.toStart--;
      this.#turn = index + 1;
      return [lane, run];
    }
    return undefined;
  }

  /** Frees the slot of a job whose handler has ended. */
  finish(now: number, lane: Lane, run: Run): void {
    const { message_id, key, suspect } = run.lease.message;
    lane.runs.delete(message_id);
    if (typeof key === "string") lane.keys.delete(key);
    const endsGroup = suspect && --lane.suspects === 0 && !lane.hasWaitingSuspect;
    if (endsGroup && this.lanes.length > 1) {
      this.#recess = { since: now, until: now + Math.min(now - run.started, DRAIN_MIN) };
    }
    lane.pace.record(now, now - run.started);
    this.running--;
  }

  /** Gives back what has waited too long, and ends measurements and drains that are due. */
  tick(now: number): void {
    const sharers = this.lanes.filter((lane) => lane.pace.isMeasuring).length;
    for (const lane of this.lanes) {
      const { leases } = lane.source.consumer;
      lane.pace.tick(now, this.concurrency, sharers);
      // A suspect that was given back would make the next worker drain its other queues too.
      const isKept = (lease: Lease) =>
        lease.message.suspect && (this.#exclusiveLane() ?? lane) === lane && !lane.conflictsWith(lease);
      const isOverdue = (lease: Lease) => lease.arrived + WAIT_MAX <= now && !isKept(lease);
      if (!leases.waiting[0] || !isOverdue(leases.waiting[0]) || leases.awaitsStart) continue;
      leases.giveBack((lease) => (isOverdue(lease) ? (lane.conflictsWith(lease) ? CONFLICT : RETURN) : undefined));
      // The lower limit keeps the jobs from coming back.
      lane.pace = new Pace();
      lane.expectsJob = true;
    }
    if (!this.#drain?.lane.hasWaitingSuspect) this.#drain = undefined;
    if (this.#recess && now >= this.#recess.since + RECESS_MIN && (now >= this.#recess.until || this.running === 0)) {
      this.#recess = undefined;
    }
  }

  /**
   * Sets each lane's limit of leases: those of its running jobs, the free concurrency, and a prefetch if its jobs are
   * quick. Every lane is offered all of the free concurrency, because the worker cannot know which queue has jobs.
   */
  updateLimits(): void {
    const exclusive = this.#exclusiveLane();
    // Quick jobs free their slots before a new lease arrives.
    const slowJobsOf = (lane: Lane) => (lane.pace.extra === 0 ? lane.runs.size : 0);
    const slowJobs = this.lanes.reduce((sum, lane) => sum + slowJobsOf(lane), 0);
    for (const lane of this.lanes) {
      const taken = slowJobs - slowJobsOf(lane);
      // The cluster does not count handlers that run on after their lease.
      let leased = 0;
      for (const run of lane.runs.values()) if (!run.isSettled) leased++;
      const room = this.concurrency - taken - (lane.runs.size - leased);
      const isShut = room <= 0 || this.toStart === 0 || (exclusive !== undefined && exclusive !== lane);
      const limit = isShut ? 0 : Math.min(room + lane.pace.extra, this.toStart + leased, PREFETCH_MAX);
      const { leases } = lane.source.consumer;
      leases.setLimit(limit);
      if (this.toStart === 0 || this.concurrency === 0) leases.giveBack(() => RETURN);
    }
  }

  /** Counts a start against the weight of `lane`. */
  #charge(lane: Lane): void {
    if (!this.#byPass) return;
    // A queue catches up on the starts that it has missed by a round trip, but not on those of an idle hour.
    const creditMax = 2 * this.concurrency + 4;
    for (const other of this.lanes) other.pass = Math.max(other.pass, lane.pass - creditMax / other.weight);
    lane.pass += 1 / lane.weight;
    this.#byPass.sort((a, b) => a.pass - b.pass);
  }

  /**
   * Whether the last free slot is kept for the next job of `lane`. Each queue has a connection of its own, and the one
   * whose lease always arrives first would otherwise starve the others.
   */
  #reserves(now: number, lane: Lane): boolean {
    // With weights, as many slots are kept as the queue has shown that it can fill.
    const slots = this.#byPass ? 2 * lane.source.consumer.leases.burst : 1;
    if (!lane.expectsJob || now < lane.reservesFrom || this.running + slots < this.concurrency) return false;
    // The time counts from when another queue could have used the slot.
    if (!this.lanes.some((other) => other !== lane && other.source.consumer.leases.waiting.length > 0)) return false;
    // Weights keep a slot for most jobs, so an empty or rate-limited queue must cost the others little.
    const { leases } = lane.source.consumer;
    // A queue whose answer is late has not shown that it is empty.
    const roundTrip = Math.max(leases.roundTrip, Math.min(leases.unansweredFor(now), LATE_ROUND_TRIP_MAX));
    const duration = this.#byPass ? RESERVATION_MIN + 3 * roundTrip : RESERVATION_MAX;
    lane.reservation ??= { since: now, duration };
    lane.reservation.duration = Math.max(lane.reservation.duration, duration);
    if (now < lane.reservation.since + lane.reservation.duration) return true;
    if (this.#byPass) lane.reservesFrom = now + 10 * duration;
    lane.expectsJob = false;
    lane.reservation = undefined;
    return false;
  }

  /** The only lane that may start jobs, because it has a suspect. */
  #exclusiveLane(): Lane | undefined {
    return this.lanes.find((lane) => lane.suspects > 0) ?? this.#drain?.lane;
  }

  /** Starts a drain if a suspect is next in `lane`, and returns the suspect if the drain takes too long. */
  #noteSuspect(now: number, lane: Lane): void {
    const { leases } = lane.source.consumer;
    if (this.lanes.length === 1 || this.#recess || !lane.hasWaitingSuspect) return;
    if ((this.#exclusiveLane() ?? lane) !== lane) return;
    this.#drain ??= { lane, until: now + this.#drainMax };
    if (now < this.#drain.until) return;
    // A postponed job would no longer be a suspect. One that comes back is kept during the recess.
    leases.giveBack((lease) => (lease.message.suspect ? RETURN : undefined));
    this.#recess = { since: now, until: now + this.#drainMax };
    this.#drain = undefined;
    this.#drainMax *= 2;
  }
}
