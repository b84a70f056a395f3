import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { Tasks, type TasksOptions } from "restante";
import { Cluster, until } from "./cluster.js";

const cluster = await Cluster.start();
const DAILY = "0 3 * * *";
const MONTHLY = "0 3 1 * *";

/** Makes the releases of an application that has a queue of its own. */
function application(t: TestContext, queue: string) {
  const client = cluster.connect(t);
  const release = (schedules: Record<string, string>, concurrencyLimit?: number, options: TasksOptions = {}) => {
    const tasks = new Tasks(client, { ...options, queues: { [queue]: { concurrencyLimit } } });
    const bill = tasks.task("bill", () => {}, { queue });
    for (const [name, cron] of Object.entries(schedules)) tasks.schedule(`${queue}.${name}`, bill, {}, { cron });
    return tasks;
  };
  const state = async () => {
    const running = (await client.schedules()).filter(({ name, status }) => name.startsWith(queue) && !status.paused);
    const { settings } = await client.queue(queue).info();
    return [Object.fromEntries(running.map(({ name, cron }) => [name.split(".")[1], cron])), settings.concurrencyLimit];
  };
  return { client, release, state, warnings: client.warnings };
}

test("an old worker or producer undoes nothing", async (t) => {
  const { client, release, state, warnings } = application(t, "unnamed");
  const old = () => release({ billing: DAILY, retired: DAILY }, 50);
  await old().worker().start();
  await release({ billing: MONTHLY }, 5).worker().start();
  assert.match(warnings.join("\n"), /^.*schedule "unnamed.retired" of release \w+ keeps running.*$/);
  await client.schedule("unnamed.retired").delete();
  await old().worker().start();
  await old().putSchedules();
  assert.deepEqual(await state(), [{ billing: MONTHLY }, 5]);
  assert.match(warnings.join(), /restante release activate/);
});

test("a running worker applies a rollback", async (t) => {
  const { client, release, state } = application(t, "shop");
  await release({ retired: DAILY }, undefined, { application: "shop", release: "1" }).worker().start();
  await release({ added: DAILY }, 5, { application: "shop", release: "2" }).worker().start();
  assert.deepEqual(await state(), [{ added: DAILY }, 5]);
  assert.equal((await client.schedule("shop.retired").info()).status.omittedBy?.release, "2");

  const releases: { id: number; release: string }[] = (await cluster.api("GET", "/releases")).releases;
  await cluster.api("POST", `/releases/${releases.find((it) => it.release === "1")?.id}/activate`);
  await until(async () => (await client.schedule("shop.added").info()).status.paused);
  assert.deepEqual(await state(), [{ retired: DAILY }, null]);
});

test("an ambiguous cron line is logged with its next times, and a wrong option is named", async (t) => {
  const { release, warnings } = application(t, "copied");
  await release({ copied: "0 9 1-7 * MON", meant: "0 9 1-7 * +MON" }).putSchedules();
  assert.equal(warnings.length, 1);
  assert.match(warnings.join(), /( 0?9:00:00 UTC.*){5}write \+MON/);
  assert.throws(() => release({}, 1, { application: "" }), /application/);
});

test("the next times are in the zone of the schedule", async (t) => {
  const client = cluster.connect(t);
  const tasks = new Tasks(client);
  tasks.schedule("tokyo", tasks.declare("bill", { queue: "tokyo" }), {}, { cron: "0 9 1-7 * MON", zone: "Asia/Tokyo" });
  await tasks.putSchedules();
  assert.match(client.warnings.join(), /( 0?9:00:00 GMT\+9.*){5}/);
});

test("a backoff above the queue's maximum is reported", async (t) => {
  const client = cluster.connect(t);
  const queue = client.queue("capped");
  await queue.declare({ backoffMs: 600_000 });
  await queue.update({ backoffMs: 700_000 });
  await queue.update({ backoffMs: 800_000, maxBackoffMs: 900_000 });
  await queue.update({ backoffMs: 900_000 });
  assert.match(client.warnings.join("\n"), /^(.*shortens every delay to 300000 ms.*\n?){2}$/);
});
