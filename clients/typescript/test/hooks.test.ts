import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import * as Sentry from "@sentry/node";
import { instrumentSentry, Postpone, Tasks } from "restante";
import { Cluster, gate, until } from "./cluster.js";

const cluster = await Cluster.start();

test("hooks run in order, and see the outcome", async (t) => {
  const client = cluster.connect(t);
  const tasks = new Tasks(client, { queues: { order: { maxAttempts: 2, backoffMs: 1 } } });
  const events: string[] = [];
  tasks.onProcessStart(() => events.push("start"));
  tasks.onProcessStop(() => events.push("stop"));
  tasks.beforeEnqueue(({ name }, headers) => Object.assign(headers, { origin: name }));
  tasks.aroundTask((_, next) => next().catch(() => events.push("caught")));
  tasks.beforeTask(({ job }) => events.push(`before ${job.headers.origin}`));
  tasks.onFailure(({ willRetry }) => events.push(`retry ${willRetry}`));
  tasks.afterTask(({ outcome }) => events.push(`${outcome}`));
  await tasks.task("boom", () => assert.fail(), { queue: "order" }).enqueue();
  await tasks.worker({ maxJobs: 2 }).run();
  const attempt = (willRetry: boolean) => ["before boom", "caught", `retry ${willRetry}`, "failed"];
  assert.deepEqual(events, ["start", ...attempt(true), ...attempt(false), "stop"]);
  assert.match(client.warnings.join(), /task boom \(job \d+ of queue order\) failed in attempt 2/);
});

test("a failing hook loses no job, and no result", async (t) => {
  const client = cluster.connect(t);
  const tasks = new Tasks(client);
  tasks.aroundTask(({ job }, next) => job.attempt > 1 && void next());
  tasks.beforeTask(({ job }) => assert.ok(job.attempt > 2));
  tasks.onFailure(() => assert.fail());
  tasks.afterTask(function audit() {
    assert.fail();
  });
  tasks.afterTask(async ({ outcome, job, signal }) => {
    if (outcome !== "succeeded") return;
    job.setTimeout(1);
    await once(signal, "abort");
  });
  const job = await tasks.task("attempt", (_, { job }) => job.attempt, { queue: "failing", backoffMs: 1 }).enqueue();
  await tasks.worker().start();
  assert.equal(await job.result(), 3);
  assert.match(client.warnings.join(), /afterTask hook "audit".*without calling next/s);

  assert.throws(() => tasks.afterTask("log" as never), /afterTask hook must be a function/);
  assert.throws(() => tasks.aroundTask((next) => next), /aroundTask hook must take \(run, next\)/);
  assert.throws(() => tasks.beforeEnqueue(async () => {}), /must not be async/);
  assert.throws(() => instrumentSentry(tasks, {} as never), /needs Sentry's SDK/);
});

test("Sentry gets each failure once, with its own scope and its producer's trace", async (t) => {
  const events: Sentry.Event[] = [];
  const bodies: string[] = [];
  Sentry.init({
    dsn: "http://key@127.0.0.1:1/1",
    tracesSampleRate: 1,
    transport: (options) =>
      Sentry.createTransport(options, async ({ body }) => {
        bodies.push(Buffer.from(body).toString());
        const items =
          bodies
            .at(-1)
            ?.split("\n")
            .map((line) => JSON.parse(line)) ?? [];
        events.push(...items.filter((item) => item.exception));
        return { statusCode: 200 };
      }),
  });
  t.after(() => Sentry.close());
  const tasks = new Tasks(cluster.connect(t));
  instrumentSentry(tasks, Sentry);
  const finish = gate();
  const options = { queue: "sentry", maxAttempts: 1 };
  const fail = async ({ user }: { user: string }) => {
    Sentry.setTag("user", user);
    await finish.opened;
    throw new Error(`failed for ${user}`);
  };
  const charge = tasks.task("charge", fail, options);
  const trace = await Sentry.startSpan({ name: "request" }, async (span) => {
    await charge.enqueue({ user: "ann" });
    await charge.enqueue({ user: "bob" }, { idempotencyKey: "bob" });
    await tasks.task("later", () => Promise.reject(new Postpone(600_000)), options).enqueue();
    await tasks.task("hang", fail, { ...options, timeoutMs: 1 }).enqueue({ user: "eve" });
    return span.spanContext().traceId;
  });
  assert.ok((await charge.enqueue({ user: "bob" }, { idempotencyKey: "bob" })).duplicate);
  const finished = tasks.worker({ concurrency: 4, maxJobs: 4, killAfterMs: 60_000 }).run();
  await until(() => events.length).finally(finish.open);
  await finished;

  const seen = events.map(({ tags, exception }) => {
    return [tags?.user, tags?.["restante.task"], exception?.values?.[0]?.value?.replace(/^task .*\) /, "")];
  });
  assert.deepEqual(seen.sort(), [
    ["ann", "charge", "failed for ann"],
    ["bob", "charge", "failed for bob"],
    ["eve", "hang", "timed out after 1 ms"],
  ]);
  for (const { contexts } of events)
    assert.deepEqual([contexts?.trace?.trace_id, contexts?.restante?.input], [trace, undefined]);
  assert.ok(bodies.some((body) => body.includes('"messaging.system"') && !body.includes('"exception"')));
});
