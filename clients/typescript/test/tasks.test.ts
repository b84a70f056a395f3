import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { Tasks } from "restante";
import { z } from "zod";
import { Cluster, collect, range, until } from "./cluster.js";

const cluster = await Cluster.start();

test("a task is enqueued in the shared format, and returns its result", async (t) => {
  const client = cluster.connect(t);
  const tasks = new Tasks(client, { queues: { math: { maxAttempts: 2 } } });
  const add = tasks.task("add", async ({ a, b }: { a: number; b: number }) => a + b, { queue: "math" });
  const greet = tasks.task("greet", () => "hello");
  const idle = tasks.task("idle", () => {});

  const job = await add.enqueue({ a: 1, b: 2 }, { headers: { traceparent: "x" } });
  const [message] = await collect(client.queue("math").peek());
  assert.deepEqual(message?.headers, { task: "add", "content-type": "application/json", traceparent: "x" });
  assert.equal(message?.text(), '{"a":1,"b":2}');
  const { settings } = await client.queue("math").info();
  assert.deepEqual([settings.resultTtlMs, settings.maxAttempts], [3_600_000, 2]);

  await tasks.worker({ concurrency: 8 }).start();
  const sum: number = await job.result();
  assert.deepEqual([sum, await add.job(job.id).result()], [3, 3]);
  const greeting = await greet.enqueue();
  assert.deepEqual([await greeting.result(), (await greeting.info()).result?.text()], ["hello", '"hello"']);
  assert.equal(await (await idle.enqueue()).result(), null);
  const jobs = await add.enqueueMany(range(20).map((a) => ({ a, b: 0 })));
  assert.deepEqual(await Promise.all(jobs.map((each) => each.result())), range(20));

  const elsewhere = new Tasks(cluster.connect(t)).declare<{ a: number; b: number }, number>("add", { queue: "math" });
  assert.equal(await (await elsewhere.enqueue({ a: 2, b: 2 })).result(), 4);
  // @ts-expect-error: the arguments are typed.
  await assert.rejects(add.enqueue([1, 2]), /arguments of task "add" must be an object/);
  assert.throws(() => tasks.task("add", () => {}), /already a task "add"/);
});

test("what no worker can run is dead-lettered with the reason, and the worker goes on", async (t) => {
  const client = cluster.connect(t);
  const tasks = new Tasks(client);
  const input = z.object({ width: z.number().default(640) });
  const resize = tasks.task("resize", ({ width }) => width + 1, { queue: "images", input });
  await assert.rejects(resize.enqueue({ width: "wide" as never }), {
    name: "InvalidArgumentError",
    message: /width: /,
  });
  tasks.task("count", () => 1n, { queue: "images" });
  await tasks.worker().start();

  const queue = client.queue("images");
  const outcome = async (payload: string | Uint8Array, task?: string) => {
    return queue.job((await queue.send(payload, { headers: task ? { task } : {} })).id).result();
  };
  await assert.rejects(outcome("{}"), /no task header/);
  await assert.rejects(outcome("{", "toString"), /task "toString" is not JSON/);
  await assert.rejects(outcome("{", "resize"), /task "resize" is not JSON/);
  await assert.rejects(outcome(Buffer.from('{"a":"\xff"}', "latin1"), "resize"), /task "resize" is not JSON/);
  await assert.rejects(outcome("[]", "resize"), /task "resize" is not a JSON object/);
  await assert.rejects(outcome("{}", "count"), /result of task "count" cannot be written as JSON/);
  assert.equal((await outcome("", "resize")).json(), 641);
  assert.ok((await collect(queue.deadLetters())).every((message) => message.deadLetter?.attempts === 1));
});

test("an old worker leaves new tasks and arguments to a new one, at no cost", async (t) => {
  const client = cluster.connect(t);
  const queues = { deploy: { maxAttempts: 1 } };
  const old = new Tasks(client, { queues });
  const current = new Tasks(client, { queues });
  const known = old.task("mail", () => "old", { queue: "deploy", input: z.strictObject({}) });
  const mail = current.task("mail", () => "new", { queue: "deploy", input: z.strictObject({ language: z.string() }) });
  const jobs = [
    await mail.enqueue({ language: "fr" }),
    await current.task("toString", () => "new", { queue: "deploy" }).enqueue(),
  ];
  await old.worker({ maxJobs: 2 }).start();
  assert.equal(await (await known.enqueue()).result(), "old");
  await until(async () => (await client.queue("deploy").info()).declinedByAll === 2);
  await current.worker().start();
  for (const job of jobs) assert.deepEqual([await job.result(), (await job.info()).attempts], ["new", 0]);
});

test("an argument that a schema removes is reported once, unless it is renamed", async (t) => {
  const client = cluster.connect(t);
  const queue = "stripped";
  const old = new Tasks(client);
  const input = z.object({ to: z.coerce.string() }).transform(({ to }) => ({ recipient: to }));
  old.task("mail", ({ recipient }) => recipient, { queue, input });
  await old.worker().start();
  const mail = new Tasks(client).declare<{ to: string; language: string }, string>("mail", { queue });
  for (const to of ["kim", "lee"]) assert.equal(await (await mail.enqueue({ to, language: "fr" })).result(), to);
  assert.match(client.warnings.join("\n"), /^.*task "mail" runs without the argument "language".*$/);
});

test("a task can be routed to another queue, unless it is restricted to its own", async (t) => {
  const client = cluster.connect(t);
  const tasks = new Tasks(client, { queues: { open: { declineTimeoutMs: 1000 } } });
  const where = tasks.task("where", (_, { job }) => job.queue, { queue: "admin" });
  const erase = tasks.task("erase", () => "erased", { queue: "admin", ownQueueOnly: true });
  const { id } = await client.queue("open").send({}, { headers: { task: "erase" } });
  await tasks.worker({ queues: ["admin", "open"] }).start();
  assert.equal(await (await where.enqueue({}, { queue: "open" })).result(), "open");
  assert.equal(await (await erase.enqueue()).result(), "erased");
  await assert.rejects(erase.enqueue({}, { queue: "open" }), /ownQueueOnly/);
  await assert.rejects(erase.job(id, { queue: "open" }).result(), /runs only in its own queue "admin"/);
});

test("a task's retry settings replace those of its queue", async (t) => {
  const tasks = new Tasks(cluster.connect(t), { queues: { retries: { maxAttempts: 3, backoffMs: 300_000 } } });
  const cases = [
    { maxAttempts: 2 },
    { maxAttempts: 5 },
    { retryOn: [Error] },
    { retryOn: [TypeError] },
    { noRetryOn: [RangeError] },
  ];
  const attempts = cases.map(async (options, index) => {
    const task = tasks.task(`fail${index}`, () => Promise.reject(new RangeError()), {
      queue: "retries",
      backoffMs: 1,
      ...options,
    });
    return (await (await task.enqueue()).wait()).attempts;
  });
  await tasks.worker().start();
  assert.deepEqual(await Promise.all(attempts), [2, 5, 3, 1, 1]);
  assert.throws(() => tasks.task("x", () => {}, { maxAttempts: 0 }), /maxAttempts of task "x"/);
  assert.throws(() => tasks.task("x", () => {}, { retryOn: Error as never }), /retryOn of task "x"/);
});

test("a chain declares the queue of its next step, also after that was deleted", async (t) => {
  const client = cluster.connect(t);
  const tasks = new Tasks(client);
  const second = tasks.declare<{ n: number }>("second", { queue: "second" });
  const first = tasks.task("first", (_, { job }) => job.ackAndSend([second.prepare({ n: 1 })]), {
    queue: "first",
    maxAttempts: 1,
  });
  await tasks.worker().start();
  for (const _ of range(2)) {
    await (await first.enqueue()).result();
    const [message] = await collect(client.queue("second").peek());
    assert.deepEqual([message?.headers.task, message?.json()], ["second", { n: 1 }]);
    await client.queue("second").delete();
  }
  // @ts-expect-error: the arguments are typed.
  second.prepare({ n: "1" });
});

test("a result follows the chain of a Python task", async (t) => {
  const client = cluster.connect(t);
  const step = new Tasks(client).declare("step", { queue: "python" });
  const first = await step.enqueue();
  const { id } = await step.enqueue();
  await client
    .worker({ python: (job) => (job.id === id ? 7 : ` {"continued_as":{"queue":"python","id":${id}}}`) })
    .start();
  assert.equal(await first.result(), 7);
});

test("the types know that a Date travels as a string", async (t) => {
  const tasks = new Tasks(cluster.connect(t));
  const options = { queue: "dates" };
  // @ts-expect-error: it would arrive as a string.
  tasks.task("date", (input: { at: Date }) => input, options);
  // @ts-expect-error: it would arrive empty.
  tasks.task("nested", (input: { rows?: { tags: Set<string> }[] }) => input, options);
  interface Tree {
    pair?: readonly [string, number];
    children: Tree[];
    extra: Record<string, unknown>;
  }
  tasks.task("tree", (input: Tree) => input, options);
  const echo = tasks.task("echo", ({ at }) => ({ at }), { ...options, input: z.object({ at: z.coerce.date<Date>() }) });
  await tasks.worker().start();
  const { at }: { at: string } = await (await echo.enqueue({ at: new Date(0) })).result();
  assert.equal(at, "1970-01-01T00:00:00.000Z");
});

test("a task has a timeout of its own, and results can be turned off", async (t) => {
  const client = cluster.connect(t);
  const tasks = new Tasks(client, { queues: { plain: { resultTtlMs: null, maxAttempts: 1 } } });
  const hang = tasks.task("hang", (_, { signal }) => once(signal, "abort"), { queue: "plain", timeoutMs: 10 });
  const quick = tasks.task("quick", () => 1, { queue: "plain" });
  await tasks.worker({ concurrency: 2 }).start();
  await assert.rejects((await quick.enqueue()).result(), { name: "JobForgottenError" });
  await hang.enqueue();
  const dead = await until(async () => (await collect(client.queue("plain").deadLetters()))[0]);
  assert.equal(dead.deadLetter?.error, "timed out after 10 ms");
});

test("closing the client waits for a job whose queue is still being declared", async (t) => {
  const client = cluster.connect(t);
  await Promise.all([new Tasks(client).declare("late", { queue: "late" }).enqueue(), client.close()]);
});

test("a worker puts the schedules that are declared in code", async (t) => {
  const client = cluster.connect(t);
  const tasks = new Tasks(client);
  const kinds: string[] = [];
  const report = tasks.task("report", ({ kind }: { kind: string }) => void kinds.push(kind), { queue: "reports" });
  tasks.schedule("often", report, { kind: "often" }, { everyMs: 1000 });
  tasks.schedule("yearly", report, { kind: "yearly" }, { cron: "0 3 29 2 *", zone: "Europe/Paris" });
  await tasks.worker().start();
  await until(() => kinds.includes("often"));

  const yearly = client.schedule("yearly");
  await yearly.pause();
  assert.equal((await yearly.info()).status.paused, true);
  await yearly.resume();
  await report.job(await yearly.runNow()).result();
  assert.ok(kinds.includes("yearly"));
  await client.schedule("often").delete();
  assert.deepEqual(
    (await client.schedules()).map(({ name, zone }) => [name, zone]),
    [["yearly", "Europe/Paris"]],
  );
  await assert.rejects(yearly.put({ to: { queue: "reports" }, cron: "soon" }), { name: "InvalidArgumentError" });
});

test("a schedule rejects a unique or debounced task, unless it turns that off", async (t) => {
  const client = cluster.connect(t);
  const tasks = new Tasks(client);
  const cron = "0 3 29 2 *";
  for (const [name, value] of Object.entries({ unique: true, debounce: { delayMs: 1000 } })) {
    const task = tasks.declare(name, { queue: "merging", [name]: value });
    const message = new RegExp(`schedule "${name}" cannot use ${name}`);
    assert.throws(() => tasks.schedule(name, task, {}, { cron }), { name: "InvalidArgumentError", message });
    tasks.schedule(name, task, {}, { cron, [name]: false });
  }
  await tasks.putSchedules();
  for (const name of ["unique", "debounce"]) assert.equal((await client.schedule(name).info()).cron, cron);
});
