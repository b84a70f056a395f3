// The keys and the backoff of tasks, which all languages share, and the defaults of their queues.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { chain, group, Tasks } from "restante";
import { Cluster, collect } from "./cluster.js";

// The package does not export this module.
const { applyPolicy }: typeof import("../dist/esm/worker/policy.js") = await import(
  new URL("../dist/esm/worker/policy.js", import.meta.url).href
);
const vectors = JSON.parse(readFileSync(new URL("../../../tests/vectors/tasks.json", import.meta.url), "utf8"));
const cluster = await Cluster.start();

for (const [index, vector] of vectors.keys.entries()) {
  if (vector.only === "python") continue;
  test(`key vector: ${vector.name}`, async (t) => {
    const client = cluster.connect(t);
    const queue = client.queue(`vector-${index}`);
    const tasks = new Tasks(client);
    tasks.keyScope(() => vector.scope);
    const charge = tasks.declare("charge", { queue: queue.name });
    const holder = await queue.send("", { unique: { key: vector.unique_key } });
    assert.equal((await charge.enqueue(JSON.parse(vector.arguments), { unique: { key: vector.key } })).id, holder.id);

    await charge.enqueue({}, { idempotencyKey: "order-7" });
    const idempotencyKey = vector.scoped_idempotency_key ?? "order-7";
    await assert.rejects(queue.send("other", { idempotencyKey }), { code: "key_reused" });
  });
}

for (const vector of vectors.backoff) {
  test(`backoff vector: ${vector.name}`, (t) => {
    const policy = { backoffMs: vector.backoff_ms, maxBackoffMs: vector.max_backoff_ms };
    const lease = { message: { attempt: vector.attempt }, startsOnce: false } as never;
    const drawn = [1, 0];
    t.mock.method(Math, "random", () => drawn.shift());
    const delay = () => applyPolicy(policy, lease, { action: "retry" }).delay_ms ?? null;
    assert.deepEqual([delay(), delay()], [vector.shortest_ms, vector.longest_ms]);
  });
}

test("tenants do not share keys, also in flows and in running tasks", async (t) => {
  const tasks = new Tasks(cluster.connect(t));
  const tenant = new AsyncLocalStorage<string | undefined>();
  tasks.keyScope(() => tenant.getStore());
  tasks.beforeEnqueue((_, headers) => Object.assign(headers, { tenant: tenant.getStore() ?? "" }));
  tasks.aroundTask(({ job }, next) => tenant.run(job.headers.tenant || undefined, next));
  const report = tasks.declare("report", { queue: "tenants" });
  const nested = tasks.task("nested", async () => (await report.enqueue({}, { unique: true })).id, { queue: "outer" });
  await tasks.worker().start();
  const flow = chain(group([report.call(), report.call()]), group([report.call()]));
  const ways = {
    unique: async () => (await report.enqueue({}, { unique: true })).id,
    debounce: async () => {
      const job = await report.enqueue({ a: 1 }, { debounce: { delayMs: 3_600_000 } });
      return job.replaced ?? job.id;
    },
    idempotent: async () => (await report.enqueue({}, { idempotencyKey: "may" })).id,
    flow: async () => (await tasks.enqueue(flow, { idempotencyKey: "import" })).id,
    nested: async () => (await nested.enqueue()).result(),
  };
  for (const [name, enqueue] of Object.entries<() => Promise<unknown>>(ways)) {
    const round = () => Promise.all(["north", "south", undefined].map((it) => tenant.run(it, enqueue)));
    const first = await round();
    assert.equal(new Set(first).size, 3, name);
    assert.deepEqual(await round(), first, name);
  }
});

test("a wrong scope is named", async (t) => {
  const tasks = new Tasks(cluster.connect(t));
  assert.throws(() => tasks.keyScope((async () => "north") as never), /keyScope hook must not be async/);
  const scopes = ["x".repeat(250), "", 7];
  tasks.keyScope(() => scopes.pop() as string);
  assert.throws(() => tasks.keyScope(() => undefined), /already a keyScope hook/);
  const task = tasks.declare("task", { queue: "wrong" });
  await task.enqueue();
  await assert.rejects(task.enqueue({}, { unique: true }), /must return a non-empty string or undefined, not 7/);
  await assert.rejects(task.enqueue({}, { idempotencyKey: "a" }), /must return a non-empty string/);
  await assert.rejects(task.enqueue({}, { idempotencyKey: "a" }), /with its scope/);
});

test("a header of a hook does not break an idempotent retry", async (t) => {
  const tasks = new Tasks(cluster.connect(t));
  let request = 0;
  tasks.beforeEnqueue((_, headers) => {
    // Every third call comes from outside a request.
    if (request++ % 3) headers.request = String(request);
  });
  const task = tasks.declare("task", { queue: "retried" });
  const enqueue = (colour: string) => task.enqueue({}, { idempotencyKey: "once", headers: { colour } });
  for (const duplicate of [false, true, true]) assert.equal((await enqueue("red")).duplicate, duplicate);
  await assert.rejects(enqueue("blue"), { code: "key_reused" });
  for (const { headers } of [task.prepare(), task.prepare()]) assert.equal(headers?.["idempotency-ignore"], undefined);
  const send = () => tasks.enqueue(chain(task.call(), task.call()), { idempotencyKey: "flow" });
  assert.equal((await send()).id, (await send()).id);
});

for (const kept of [604_800_000, null]) {
  test(`the default leaves a queue alone that keeps results for ${kept} ms`, async (t) => {
    const client = cluster.connect(t);
    const queue = client.queue(`kept-${kept}`);
    await queue.declare({ resultTtlMs: kept });
    const enqueue = (settings: object) =>
      new Tasks(client, { queues: { [queue.name]: settings } }).declare("task", { queue: queue.name }).enqueue();
    for (const maxAttempts of [3, 4]) {
      const queues = { [queue.name]: { maxAttempts } };
      const tasks = new Tasks(client, { queues, application: queue.name, release: `${maxAttempts}` });
      await tasks.task("task", () => {}, { queue: queue.name }).enqueue();
      await tasks.worker({ maxJobs: 1 }).run();
      const { settings } = await queue.info();
      assert.deepEqual([settings.resultTtlMs ?? null, settings.maxAttempts], [kept, maxAttempts]);
    }
    await enqueue({ resultTtlMs: 60_000 });
    assert.equal((await queue.info()).settings.resultTtlMs, 60_000);
    await queue.delete();
    await enqueue({});
    assert.equal((await queue.info()).settings.resultTtlMs, 3_600_000);
  });
}

test("a task that runs from another queue is reported once, unless ownQueueOnly is set", async (t) => {
  const client = cluster.connect(t);
  const tasks = new Tasks(client, { queues: { outer: {} } });
  const unset = tasks.task("unset", () => {}, { queue: "inner" });
  const open = tasks.task("open", () => {}, { queue: "inner", ownQueueOnly: false });
  for (const task of [unset, unset, open]) await task.enqueue({}, { queue: "outer" });
  await tasks.worker({ queues: ["outer"], maxJobs: 3 }).run();
  const warnings = client.warnings.filter((warning) => warning.includes("ownQueueOnly"));
  assert.match(warnings.join("\n"), /^.*task "unset" of queue "inner" runs from queue "outer".*$/);
});

test("ownQueueOnly applies to a whole application, unless a task overrides it", async (t) => {
  const client = cluster.connect(t);
  const tasks = new Tasks(client, { ownQueueOnly: true, queues: { public: {} } });
  const restricted = tasks.task("restricted", () => {}, { queue: "private" });
  const open = tasks.task("open", () => "ran", { queue: "private", ownQueueOnly: false });
  await assert.rejects(restricted.enqueue({}, { queue: "public" }), /ownQueueOnly/);
  await client.queue("public").send({}, { headers: { task: "restricted" } });
  const job = await open.enqueue({}, { queue: "public" });
  await tasks.worker({ queues: ["public"], maxJobs: 1 }).run();
  assert.equal(await job.result({ timeoutMs: 0 }), "ran");
  assert.equal((await collect(client.queue("public").peek()))[0]?.headers.task, "restricted");
});
