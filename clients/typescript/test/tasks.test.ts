import assert from "node:assert/strict";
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

test("what cannot run is dead-lettered with the reason, and the worker goes on", async (t) => {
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
  await assert.rejects(outcome("{}", "toString"), /unknown task "toString"/);
  await assert.rejects(outcome("{", "resize"), /task "resize" is not JSON/);
  await assert.rejects(outcome(Buffer.from('{"a":"\xff"}', "latin1"), "resize"), /task "resize" is not JSON/);
  await assert.rejects(outcome("[]", "resize"), /task "resize" is not a JSON object/);
  await assert.rejects(outcome('{"width":"wide"}', "resize"), /task "resize" are not valid: width: /);
  await assert.rejects(outcome("{}", "count"), /result of task "count" cannot be written as JSON/);
  assert.equal((await outcome("", "resize")).json(), 641);
  assert.ok((await collect(queue.deadLetters())).every((message) => message.deadLetter?.attempts === 1));
});

test("a task has a timeout of its own, and results can be turned off", async (t) => {
  const client = cluster.connect(t);
  const tasks = new Tasks(client, { queues: { plain: { resultTtlMs: null, maxAttempts: 1 } } });
  const hang = tasks.task("hang", () => new Promise(() => {}), { queue: "plain", timeoutMs: 10 });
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
