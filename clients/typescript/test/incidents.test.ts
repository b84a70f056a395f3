// What an operator does about a job that hangs, and what its worker logs.

import assert from "node:assert/strict";
import { once } from "node:events";
import { type TestContext, test } from "node:test";
import { type Job, type JobContext, type JobFilter, type QueueSettings, Tasks } from "restante";
import { Cluster, collect, gate, until } from "./cluster.js";

const cluster = await Cluster.start(() => [], ["a"]);

async function setUp(t: TestContext, name: string, settings: QueueSettings = {}) {
  const client = cluster.connect(t);
  const queue = client.queue(name);
  await queue.declare({ resultTtlMs: 600_000, backoffMs: 1, ...settings });
  const send = async (payload: string, options = {}) => queue.job((await queue.send(payload, options)).id);
  return { client, queue, send };
}

for (const action of ["requeue", "timeout", "disconnect"]) {
  test(`after a ${action}, a job runs again only when its handler has ended`, async (t) => {
    // The lease outlasts the test, so only the worker's confirmation can return the job.
    const { client, queue, send } = await setUp(t, action, { leaseMs: 3_600_000 });
    const [started, aborted, cleaned] = [gate(), gate(), gate()];
    const handler = async (job: Job, { signal }: JobContext) => {
      if (job.text() === "hang" && job.deliveryCount === 1) {
        started.open();
        await once(signal, "abort");
        aborted.open();
        await cleaned.opened;
      }
      return job.attempt;
    };
    await client.worker({ [action]: handler }, { concurrency: 2, killAfterMs: 600_000 }).start();
    const hung = await send("hang");
    await started.opened;
    if (action === "requeue") assert.equal(await hung.requeue(), true);
    if (action === "timeout") await queue.update({ jobTimeoutMs: 1 });
    if (action === "disconnect") {
      const consumer = (await client.workers()).consumers.find((it) => it.queue === action);
      assert.equal(await queue.disconnect(consumer?.id as number), 1);
    }
    await aborted.opened;
    await queue.update({ jobTimeoutMs: null });
    await (await send("other")).result();
    const { state, cause } = await hung.info();
    cleaned.open();
    assert.deepEqual([state, cause], ["in_flight", "stopping"]);
    assert.equal((await hung.result()).json(), action === "timeout" ? 2 : 1);
  });
}

test("a worker does not start a job whose hung attempt has outlasted its lease", async (t) => {
  const { client, send } = await setUp(t, "outlasted", { leaseMs: 1000 });
  const released = gate();
  const events: string[] = [];
  const handler = async () => {
    events.push("start");
    await released.opened;
    events.push("end");
  };
  await client.worker({ outlasted: handler }, { concurrency: 2 }).start();
  const job = await send("hang");
  await until(() => events.length > 0);
  await job.requeue();
  // The worker has been offered the job again, and has given it back.
  await until(async () => (await job.info()).state === "retrying" || events.length > 1);
  released.open();
  await job.result();
  assert.deepEqual(events, ["start", "end", "start", "end"]);
});

test("a requeue keeps the flow that the stopped attempt has sent", async (t) => {
  const client = cluster.connect(t);
  const tasks = new Tasks(client);
  const second = tasks.task("second", () => 7, { queue: "kept-steps" });
  const sent = gate();
  const first = tasks.task(
    "first",
    async (_: object, { job, signal }) => {
      const flow = await tasks.enqueue(second.call());
      if (job.deliveryCount > 1) return flow;
      sent.open();
      await once(signal, "abort");
      // A wrong cancel of the flow needs the time of a few requests.
      for (let count = 0; count < 20; count++) await client.queue("kept").info();
      return flow;
    },
    { queue: "kept", returnsFlow: true },
  );
  await client.queue("kept-steps").declare({ paused: true, resultTtlMs: 600_000 });
  await tasks.worker({ concurrency: 2 }).start();
  const handle = await first.enqueue({});
  await sent.opened;
  await handle.requeue();
  await until(async () => (await handle.info()).ended);
  assert.equal((await client.queue("kept-steps").info()).cancelledJobs, 0);
  await client.queue("kept-steps").resume();
  assert.equal(await handle.result(), 7);
});

test("jobs show what decides their turn, and are filtered by it", async (t) => {
  const { client, queue, send } = await setUp(t, "turns");
  const first = await send("a", { key: "k", group: "acme", priority: 2 });
  const second = await send("b", { key: "k", group: "acme", priority: 2 });
  const unique = await send("c", { unique: { key: "u", until: "ended" } });
  const { reason, cause, group, key } = await second.info();
  assert.deepEqual([reason, cause, group, key], ["key", "ordering_key", "acme", "k"]);
  const found = async (filter: JobFilter) => (await collect(queue.jobs(filter))).map(({ id }) => id);
  for (const filter of [{ group: "acme" }, { key: "k" }, { priority: 2 }]) {
    assert.deepEqual(await found(filter), [first.id, second.id]);
  }
  assert.deepEqual(await found({ reason: "key" }), [second.id]);
  assert.deepEqual(await found({ uniqueKey: (await unique.info()).uniqueKey ?? "" }), [unique.id]);

  const counts = Object.fromEntries((await queue.why()).waits.map((wait) => [wait.reason, wait.messages]));
  assert.deepEqual(counts, { no_consumer: 2, key: 1 });
  assert.equal((await second.why()).waits[0]?.steps[1]?.job, first.id);
  const inbox = await client.register("offline");
  await inbox.send("hello");
  assert.equal((await inbox.why()).waits[0]?.reason, "no_consumer");
});

test("a retry brings back a cancelled job with its dependent", async (t) => {
  const { send } = await setUp(t, "undone", { cancelledTtlMs: 600_000 });
  const first = await send("a");
  const second = await send("b", { dependsOn: [first] });
  assert.equal((await first.info()).affected, 1);
  await first.cancel();
  await until(async () => (await second.info()).state === "cancelled");
  assert.ok((await first.info()).retryUntil);
  assert.equal(await first.retry(), true);
  await until(async () => (await second.info()).state === "waiting");
});

test("a group can be paused, and a problem muted", async (t) => {
  const { queue, send } = await setUp(t, "controls");
  await queue.pauseJobs({ group: "acme" });
  await assert.rejects(queue.pauseJobs({} as never), /either a task or a group/);
  const job = await send("a", { group: "acme" });
  await until(async () => (await job.info()).reason === "paused");
  assert.deepEqual((await queue.info()).pauses, [{ group: "acme" }]);
  await queue.resumeJobs({ group: "acme" });
  await until(async () => (await job.info()).state === "ready");

  await queue.mute("no_consumer", { durationMs: 600_000 });
  assert.equal((await queue.info()).mutes?.[0]?.problem, "no_consumer");
  await queue.unmute();
  assert.deepEqual((await queue.info()).mutes, []);
});

test("a job that runs unusually long is logged at doubling intervals, unless it reports progress", async (t) => {
  const { client, send } = await setUp(t, "slow", { leaseMs: 3_600_000 });
  const now = performance.now.bind(performance);
  let skippedMs = 0;
  t.mock.method(performance, "now", () => now() + skippedMs);
  const [started, released] = [gate<Job>(), gate()];
  const handler = (job: Job) => {
    started.open(job);
    return released.opened;
  };
  await client.worker({ slow: handler }).start();
  const { id } = await send("hang", { group: "acme", headers: { task: "order" } });
  const job = await started.opened;
  // The worker's timer has a shorter period, so it fires first.
  const skip = (seconds: number) => {
    skippedMs += seconds * 1000;
    return new Promise((resolve) => setTimeout(() => resolve(client.warnings.length), 100));
  };
  const counts = [await skip(30), await skip(30), await skip(30), await skip(50)];
  job.progress("page 2");
  counts.push(await skip(30), await skip(30));
  released.open();
  assert.deepEqual(counts, [0, 1, 1, 2, 2, 3]);
  const name = `task order \\(job ${id} of queue slow, group "acme"\\)`;
  assert.match(client.warnings[0] ?? "", new RegExp(`${name} has run for \\d+ s without progress`));
  assert.match(client.warnings[2] ?? "", /last reported progress \d+ s ago: "page 2"/);
});

test("the lines of the default logger have the time and the level", async () => {
  const { stderr } = await cluster.script(`
    import { connect } from "restante";
    const client = connect();
    await client.queue("logged").declare();
    await client.queue("logged").send("x");
    await client.worker({ logged: () => Promise.reject(new Error("boom")) }, { maxJobs: 1 }).run();
  `);
  assert.match(stderr, /^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3} ERROR restante: job \d+ of queue logged failed/);
});
