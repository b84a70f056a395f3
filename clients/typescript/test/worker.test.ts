import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { type TestContext, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import {
  DeadLetter,
  type Job,
  JobCancelledError,
  type JobContext,
  NotFoundError,
  Postpone,
  type QueueSettings,
  Retry,
} from "restante";
import { isRunning } from "./application.js";
import { Cluster, collect, gate, range, run, until } from "./cluster.js";
import { FaultyProxy } from "./proxy.js";

const cluster = await Cluster.start();

async function setUp(t: TestContext, name: string, settings: QueueSettings = {}) {
  const client = cluster.connect(t);
  const queue = client.queue(name);
  await queue.declare({ resultTtlMs: 600_000, backoffMs: 1, ...settings });
  const send = async (payload: string, options = {}) => queue.job((await queue.send(payload, options)).id);
  const stats = async () => (await queue.info()).stats;
  return { client, queue, send, stats };
}

test("the end of a handler settles its job", async (t) => {
  const { client, queue, send } = await setUp(t, "verdicts", { maxAttempts: 2 });
  const handlers: Record<string, (job: Job) => unknown> = {
    json: () => ({ a: 1 }),
    bytes: () => Uint8Array.of(255),
    surrogate: () => "\ud800",
    nothing: () => {},
    huge: () => "x".repeat(300_000),
    error: () => assert.fail("boom \ud800"),
    bad: () => Promise.reject(new DeadLetter("bad input")),
    later: () => Promise.reject(new Retry("busy", { delayMs: 600_000 })),
    postponed: (job) => (job.deliveryCount <= 3 ? Promise.reject(new Postpone(1)) : job.attempt),
  };
  await client.worker({ verdicts: (job) => handlers[job.text()]?.(job) }, { concurrency: 4 }).start();
  const result = async (name: string) => (await send(name)).result();
  assert.deepEqual((await result("json")).json(), { a: 1 });
  assert.deepEqual((await result("bytes")).bytes(), Uint8Array.of(255));
  assert.equal((await result("surrogate")).text(), "\ufffd");
  assert.equal((await result("nothing")).json(), null);
  assert.equal((await result("postponed")).json(), 1);
  await assert.rejects(result("huge"), { name: "JobFailedError", message: /result has 300000 bytes/ });
  await assert.rejects(result("error"), { name: "JobFailedError", message: /boom/ });
  await assert.rejects(result("bad"), { name: "JobFailedError", message: /bad input/ });
  const dead = await collect(queue.deadLetters());
  assert.deepEqual(
    dead.map((message) => message.deadLetter?.attempts),
    [2, 2, 1],
  );

  const later = await send("later");
  await until(async () => (await later.info()).error === "busy");
  await assert.rejects(later.wait({ timeoutMs: 1 }), { name: "JobPendingError", code: "retrying" });
  assert.equal(await later.runNow(), true);
  assert.equal((await later.wait()).state, "dead_lettered");
  await queue.pause();
  assert.deepEqual(await client.queue("verdicts.dlq").redrive(), { moved: 4, skipped: 0 });
});

test("several queues share one concurrency, and quick jobs each run once", async (t) => {
  const a = await setUp(t, "a");
  const b = await setUp(t, "b");
  await Promise.all([a.queue.sendMany(range(1500)), b.queue.sendMany(range(1500))]);
  const seen = new Set<number>();
  let most = 0;
  const handler = async (job: Job) => {
    seen.add(job.id);
    most = Math.max(most, worker.running);
    await sleep(0);
  };
  const worker = a.client.worker({ a: handler, b: handler }, { concurrency: 5, maxJobs: 3000 });
  await worker.run();
  assert.deepEqual([seen.size, most], [3000, 5]);
  assert.deepEqual([(await a.stats()).counters.acked, (await b.stats()).counters.acked], [1500, 1500]);
  assert.deepEqual([(await a.stats()).consumers, a.client.warnings], [0, []]);
});

test("a backlog of slow jobs does not starve the other queues", async (t) => {
  const queues = await Promise.all(["x", "y", "z"].map((name) => setUp(t, name)));
  await Promise.all(queues.map(({ queue }) => queue.sendMany(range(20))));
  const served = new Set<string>();
  const handler = async (job: Job) => {
    if (served.add(job.queue).size === 3) worker.stop();
    // Meanwhile the worker gives back the jobs of the other queues.
    else await sleep(400);
  };
  const worker = cluster.connect(t).worker({ x: handler, y: handler, z: handler }, { maxJobs: 15 });
  await worker.run();
  assert.equal(served.size, 3);
});

test("a large job on a slow link is not taken for silence, and outlasts its lease", async (t) => {
  const proxy = await FaultyProxy.start(t, cluster.servers[0] as string);
  const { send } = await setUp(t, "large", { leaseMs: 3000, maxAttempts: 1 });
  const client = cluster.connect(t, { servers: proxy.url });
  const job = await send("x".repeat(1_200_000));
  proxy.downloadRate = 200;
  await client.worker({ large: (job) => job.text().length }).start();
  assert.equal((await job.result({ timeoutMs: 60_000 })).json(), 1_200_000);
});

test("many waits for results share a bounded number of connections", async (t) => {
  const { client, queue } = await setUp(t, "awaited");
  const acks = await queue.sendMany(range(700));
  const sockets = () => process.getActiveResourcesInfo().filter((name) => name === "TCPSocketWrap").length;
  const before = sockets();
  const results = Promise.all(acks.map(({ id }) => queue.job(id).result()));
  // A wait that comes last does not depend on the end of the others.
  const late = queue.job((await queue.send("late", { delayMs: 600_000 })).id);
  await Promise.all([late.wait(), late.cancel()]);
  const used = sockets() - before;
  await client.worker({ awaited: (job) => job.text() }, { concurrency: 64 }).start();
  assert.deepEqual(
    (await results).map((result) => result.json()),
    range(700),
  );
  assert.ok(used < 650, `${used} connections`);
});

test("an onError that rejects is logged", async (t) => {
  const { client, send } = await setUp(t, "reported", { maxAttempts: 1 });
  await send("x");
  const onError = () => Promise.reject(new Error("no reporter"));
  await client.worker({ reported: () => assert.fail() }, { onError, maxJobs: 1 }).run();
  assert.ok(client.warnings.some((warning) => warning.includes("no reporter")));
});

test("a job outlasts its lease, and reports progress", async (t) => {
  const { client, send } = await setUp(t, "long", { leaseMs: 4000 });
  const finish = gate();
  const handler = async (job: Job) => {
    for (const percent of range(100)) job.progress(percent);
    await Promise.all([sleep(5000), finish.opened]);
    job.progress("done");
    return job.deliveryCount;
  };
  await client.worker({ long: handler }).start();
  const job = await send("x");
  await until(async () => (await job.info()).progress === "99").finally(finish.open);
  assert.equal((await job.result()).json(), 1);
});

test("the signal tells of a cancellation and of a timeout", async (t) => {
  const { client, send } = await setUp(t, "signals", { maxAttempts: 1 });
  const reasons: string[] = [];
  const worker = client.worker({
    signals: async (job, { signal }) => {
      if (job.text() === "slow") job.setTimeout(10);
      await once(signal, "abort");
      reasons.push(signal.reason.code);
    },
  });
  await worker.start();
  const cancelled = await send("x");
  await until(() => worker.running);
  await cancelled.cancel();
  await assert.rejects(cancelled.result(), JobCancelledError);
  await assert.rejects((await send("slow")).result(), /timed out after 10 ms/);
  assert.deepEqual(reasons, ["cancelled", "timed_out"]);
});

for (const how of ["timeout", "cancellation", "shutdown"]) {
  test(`after a ${how}, a job keeps its key until its handler has ended`, async (t) => {
    const { client, send } = await setUp(t, `${how}-key`);
    const started = gate<Job>();
    const finish = gate();
    const stubborn = (job: Job) => {
      started.open(job);
      return finish.opened;
    };
    const worker = client.worker({ [`${how}-key`]: stubborn }, { shutdownTimeoutMs: 0, killAfterMs: 0 });
    await worker.start();
    assert.deepEqual(worker.health(), { live: true, ready: true });
    const first = await send("first", { key: "k" });
    const second = await send("second", { key: "k" });
    const job = await started.opened;
    if (how === "timeout") job.setTimeout(1);
    else if (how === "cancellation") await first.cancel();
    else worker.stop();
    await until(() => !worker.health().live);

    const seen: string[] = [];
    await client.worker({ [`${how}-key`]: (job) => seen.push(job.text()) }).start();
    await (await send("other")).result();
    assert.deepEqual(seen, ["other"]);
    finish.open();
    await second.result();
    assert.equal((await first.info()).attempts, how === "timeout" ? 1 : 0);
  });
}

test("an interrupted job ends with its subprocesses, and not with those of its neighbour", async (t) => {
  const { client, send } = await setUp(t, "children", { maxAttempts: 1 });
  const pids = new Map<string, number>();
  const handler = async (job: Job, { signal }: JobContext) => {
    // The signal ends only the outer shell.
    const shell = spawn("sh", ["-c", `sh -c 'trap "" TERM; echo $$; exec sleep 600' & wait`], { signal });
    pids.set(job.text(), Number(await once(shell.stdout, "data")));
    const daemon = await run("sh", ["-c", "sleep 600 >/dev/null 2>&1 & echo $!"]);
    if (process.platform === "linux") pids.set(`${job.text()} daemon`, Number(daemon.stdout));
    if (job.text() === "slow") job.setTimeout(1);
    await once(shell, "exit");
  };
  await client.worker({ children: handler }, { concurrency: 2, killAfterMs: 200, shutdownTimeoutMs: 0 }).start();
  await send("neighbour");
  await until(() => pids.has(process.platform === "linux" ? "neighbour daemon" : "neighbour"));
  await assert.rejects((await send("slow")).result(), /timed out/);
  for (const [name, pid] of pids) assert.equal(isRunning(pid), name.startsWith("neighbour"), name);
});

// scheduler.test.ts checks the shares.
test("a worker with weights drains all of its queues", async (t) => {
  const queues = await Promise.all(["heavy", "light", "empty"].map((name) => setUp(t, name)));
  await Promise.all(queues.slice(0, 2).map(({ queue }) => queue.sendMany(range(20))));
  const options = { weights: { heavy: 4, empty: 100 }, concurrency: 4, maxJobs: 40 };
  await cluster
    .connect(t)
    .worker({ heavy() {}, light() {}, empty() {} }, options)
    .run();
  assert.deepEqual(await Promise.all(queues.map(async ({ stats }) => (await stats()).counters.acked)), [20, 20, 0]);
});

test("prefetched jobs go back when jobs turn slow, and stopping waits for the running one", async (t) => {
  const { client, queue, stats } = await setUp(t, "slow");
  await queue.sendMany(range(600));
  const slow = gate();
  const finish = gate();
  const stop = new AbortController();
  let started = 0;
  const handler = async () => {
    if (++started !== 301) return;
    slow.open();
    await finish.opened;
  };
  const finished = client.worker({ slow: handler }, { signal: stop.signal }).run();
  await slow.opened;
  await until(async () => (await stats()).ready === 299).finally(() => {
    stop.abort();
    finish.open();
  });
  await finished;
  assert.equal((await stats()).counters.acked, 301);
  assert.deepEqual(new Set((await collect(queue.peek())).map((message) => message.attempt)), new Set([1]));
});

test("a hung job returns without an attempt when its stopped program exits", async (t) => {
  const { send } = await setUp(t, "shutdown");
  const job = await send("x");
  const { stdout } = await cluster.script(`import { connect } from "restante";
    const hang = (_, { signal }) => new Promise(() => {
      signal.onabort = () => console.log(signal.reason.code);
      worker.stop();
    });
    const worker = connect().worker({ shutdown: hang }, { shutdownTimeoutMs: 10, killAfterMs: 10 });
    await worker.run();`);
  await until(async () => (await job.info()).state !== "in_flight");
  const { state, attempts, error } = await job.info();
  assert.deepEqual([stdout, state, attempts, error ?? null], ["shutdown\n", "ready", 0, null]);
});

test("ack-and-send waits for a full queue without spending an attempt", async (t) => {
  const proxy = await FaultyProxy.start(t, cluster.servers[0] as string);
  const { send } = await setUp(t, "stage", { maxAttempts: 1 });
  const next = await setUp(t, "next", { maxMessages: 1 });
  await next.send("blocker");
  const handler = (job: Job) => job.ackAndSend([{ to: { queue: "next" }, payload: "result" }]);
  await cluster.connect(t, { servers: proxy.url }).worker({ stage: handler }).start();
  const job = await send("x");
  await until(() => proxy.requests.filter((request) => request.includes("/leases/")).length >= 3);
  await next.queue.purge();
  await job.result();
  assert.deepEqual(
    (await collect(next.queue.peek())).map((message) => message.text()),
    ["result"],
  );
});

test("a result waits for storage without spending an attempt", async (t) => {
  await cluster.api("POST", "/namespaces", { name: "small", quotas: { storage_bytes: 300_000 } });
  const client = cluster.connect(t, { namespace: "small" });
  const queue = client.queue("results");
  const ballast = client.queue("ballast");
  await Promise.all([queue.declare({ resultTtlMs: 600_000, maxAttempts: 1, leaseMs: 4000 }), ballast.declare()]);
  await ballast.send("x".repeat(200_000));
  const job = queue.job((await queue.send("x")).id);
  let runs = 0;
  await client.worker({ results: () => String(++runs).repeat(150_000) }).start();
  await until(() => runs);
  await assert.rejects(job.wait({ timeoutMs: 5000 }), { code: "in_flight" }).finally(() => ballast.purge());
  assert.equal((await job.result()).text(), "1".repeat(150_000));
});

test("a worker that was away too long loses its lease, and goes on", async (t) => {
  const proxy = await FaultyProxy.start(t, cluster.servers[0] as string);
  const { send } = await setUp(t, "away");
  let reason = "";
  const worker = cluster.connect(t, { servers: proxy.url }).worker({
    away: async (job, { signal }) => {
      if (job.deliveryCount > 1) return reason;
      await once(signal, "abort");
      reason = signal.reason.code;
      return "ignored";
    },
  });
  await worker.start();
  const job = await send("x");
  await until(() => worker.running);
  proxy.isDown = true;
  proxy.cut();
  await until(async () => (await job.info()).state !== "in_flight").finally(() => (proxy.isDown = false));
  assert.equal((await job.result()).text(), "lease_lost");
});

test("a job that has met two deaths runs alone across queues", async (t) => {
  const crashing = await setUp(t, "crashing");
  const other = await setUp(t, "other");
  const suspect = await crashing.send("x");
  await other.queue.sendMany(range(2000));
  const crash = `import { connect } from "restante";
    await connect().worker({ crashing: (job) => new Promise(() => {
      job.progress(process.pid);
      setInterval(async () => (await connect().queue("crashing").job(job.id).info()).progress == process.pid && process.exit(), 50);
    }) }).run();`;
  for (const _ of range(2)) await cluster.script(crash);
  const worker = other.client.worker(
    {
      other: () => sleep(100),
      crashing: async (job) => {
        const before = worker.running;
        await sleep(300);
        return [job.suspect, before, worker.running];
      },
    },
    { concurrency: 4 },
  );
  await worker.start();
  assert.deepEqual((await suspect.result()).json(), [true, 1, 1]);
  const { acked } = (await other.stats()).counters;
  await until(async () => (await other.stats()).counters.acked > acked);
});

test("a missing or deleted queue ends the worker", async (t) => {
  const { client, queue } = await setUp(t, "deleted");
  await assert.rejects(client.worker({ deleted() {}, missing() {} }).run(), {
    name: "NotFoundError",
    message: /"missing"/,
  });
  const worker = client.worker({ deleted() {} });
  await worker.start();
  await Promise.all([queue.delete(), assert.rejects(worker.run(), NotFoundError)]);
});
