// Runs a worker's scheduler against simulated queues and a simulated clock, because its shares depend on latency.

import assert from "node:assert/strict";
import { test } from "node:test";

// The package does not export these modules.
const load = (name: string) => import(new URL(`../dist/esm/worker/${name}.js`, import.meta.url).href);
const { Lane, Scheduler }: typeof import("../dist/esm/worker/scheduler.js") = await load("scheduler");
const { Leases }: typeof import("../dist/esm/worker/leases.js") = await load("leases");

const STARTS = 500;
const JOB_MS = 15;
const TICK_MS = 25;

interface Queue {
  weight: number;
  /** How many jobs it has received by this time. Default: a backlog. */
  supply?(now: number): number;
  /** How long the answer to a frame takes, in milliseconds. Default: 2. */
  latency?(frame: number): number;
}

/** Returns the starts of the first queue, and the milliseconds that all starts have taken. */
function simulate(concurrency: number, settings: Queue[]): { first: number; elapsed: number } {
  let now = 0;
  let first = 0;
  const events = new Map<number, (() => void)[]>();
  const after = (ms: number, event: () => void) => events.set(now + ms, [...(events.get(now + ms) ?? []), event]);

  const queues = settings.map(({ weight, supply = () => Number.POSITIVE_INFINITY, latency = () => 2 }) => {
    const leases = Object.assign(new Leases(() => {}), { duration: 3_600_000 });
    const source = { consumer: { leases, isAttached: true }, policyOf: () => ({}) };
    let limit = 1;
    let granted = 0;
    let settled = 0;
    let frames = 0;
    const serve = () => {
      const length = Math.min(settled + limit, supply(now)) - granted;
      const messages = Array.from({ length }, () => ({ tag: ++granted, message_id: granted, delivery_count: 1 }));
      if (length > 0) leases.receive(now, messages as never, false);
      const frame = leases.nextFrame(now);
      if (!frame) return;
      after(latency(++frames), () => {
        limit = frame.prefetch?.limit ?? limit;
        for (const { from, to } of frame.settlements ?? []) settled += (to ?? from) - from + 1;
        leases.onSettled(now, []);
      });
    };
    return { lane: new Lane(source as never, () => {}, weight), serve };
  });

  const lanes = queues.map(({ lane }) => lane);
  const scheduler = new Scheduler(lanes, concurrency, STARTS, undefined, true);
  for (; scheduler.toStart > 0; now++) {
    assert.ok(now < 100_000, "the scheduler is stuck");
    for (const event of events.get(now) ?? []) event();
    if (now % TICK_MS === 0) scheduler.tick(now);
    for (let next = scheduler.next(now); next; next = scheduler.next(now)) {
      const [lane, run] = next;
      if (lane === lanes[0]) first++;
      after(JOB_MS, () => {
        run.settle({ action: "ack" });
        scheduler.finish(now, lane, run);
      });
    }
    scheduler.updateLimits();
    for (const { serve } of queues) serve();
  }
  return { first, elapsed: now };
}

const LATENCIES: Record<string, Queue["latency"]> = {
  "is quick": () => 2,
  "is slow": () => 30,
  "stalls at times": (frame) => (frame % 10 === 0 ? 60 : 2),
};

for (const concurrency of [1, 4]) {
  for (const [name, latency] of Object.entries(LATENCIES)) {
    test(`queues share ${concurrency} slots by their weights if the connection of one ${name}`, () => {
      const { first } = simulate(concurrency, [
        { weight: 4, latency },
        { weight: 1 },
        { weight: 100, supply: () => 0 },
      ]);
      // During a stall, the other queue gets the slots that are not kept.
      assert.ok(Math.abs(first / STARTS - 0.8) < 0.05, `${first} of ${STARTS}`);
    });
  }

  test(`a heavy queue that is rate-limited or never answers wastes little of ${concurrency} slots`, () => {
    const alone = simulate(concurrency, [{ weight: 1 }]).elapsed;
    for (const heavy of [{ supply: (now: number) => Math.floor(now / 100) }, { latency: () => 1e6 }]) {
      const { elapsed } = simulate(concurrency, [{ weight: 100, ...heavy }, { weight: 1 }]);
      assert.ok(elapsed < 1.15 * alone, `${elapsed} ms, against ${alone} ms alone`);
    }
  });
}

test("only redeliveries and single attempts are reported as started in advance", () => {
  const jobs = (tags: number[], delivery_count: number) => tags.map((tag) => ({ tag, delivery_count })) as never;
  for (const startsOnce of [false, true]) {
    const leases = Object.assign(new Leases(() => {}), { duration: 3_600_000 });
    leases.receive(0, jobs([1, 2], startsOnce ? 1 : 2), startsOnce);
    leases.receive(0, jobs([3], 1), false);
    leases.receive(0, jobs([4], 2), false);
    const taken = leases.take(0, 4, () => true);
    assert.deepEqual([taken, leases.started], [undefined, 2]);
  }
});
