import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { type Job, type Message, Tasks } from "restante";
import { Cluster, gate, range, setTimeoutMs, until } from "./cluster.js";

const cluster = await Cluster.start();
const COUNT = 300;

async function take(messages: AsyncIterable<Message & { ack?(): unknown; commit?(): unknown }>): Promise<unknown[]> {
  const values = [];
  for await (const message of messages) {
    message.ack?.();
    message.commit?.();
    if (values.push(message.json()) === COUNT) break;
  }
  return values;
}

for (const fault of ["kill", "freeze"] as const) {
  test(`nothing is lost or repeated when the client's server is the leader, and meets a ${fault}`, async (t) => {
    const servers = await cluster.leaderFirst();
    const client = cluster.connect(t, { servers });
    t.after(() => cluster.heal());
    const topic = client.topic(fault);
    const queue = client.queue(fault);
    const inbox = await client.register(fault);
    // The grace period allows for a loaded machine.
    await Promise.all([topic.retain(), queue.declare({ resultTtlMs: 600_000, graceMs: 60_000 })]);
    await Promise.all([queue.subscribe(fault), inbox.subscribe(fault)]);

    const handled = [] as number[];
    const finish = gate();
    const handler = async (job: Job, { signal }: { signal: AbortSignal }) => {
      if (job.text() !== "long") return void handled.push(job.json());
      await finish.opened;
      return [job.deliveryCount, signal.aborted];
    };
    const worker = client.worker({ [fault]: handler }, { concurrency: 4 });
    const long = queue.job((await queue.send("long")).id).result();
    await worker.start();
    const readers = Promise.all([inbox.consume(), topic.read(), topic.cursor("c").consume()].map(take));

    const sends = [];
    for (const number of range(COUNT)) {
      sends.push(topic.publish(number));
      if (number === COUNT / 3) await until(() => handled.length > 0);
      if (number === COUNT / 2) await cluster[fault](servers[0]);
      await sleep(1);
    }
    await Promise.all(sends);
    await until(() => handled.length >= COUNT).finally(finish.open);
    assert.deepEqual((await long).json(), [1, false]);
    assert.deepEqual(await readers, [range(COUNT), range(COUNT), range(COUNT)]);
    worker.stop();
    await worker.run();
    assert.deepEqual(
      handled.sort((a, b) => a - b),
      range(COUNT),
    );
    assert.equal((await queue.info()).stats.counters.acked, COUNT + 1);
    // A new client begins at the failed server.
    assert.equal((await cluster.connect(t, { servers }).topic(fault).info()).log?.end, COUNT);
  });
}

test("a worker waits out an outage of the whole cluster, but gives up its acks when it is stopped", async (t) => {
  const client = cluster.connect(t);
  const queue = client.queue("outage");
  await queue.declare({ resultTtlMs: 600_000, graceMs: 60_000 });
  await queue.sendMany(["a", "b"]);
  const finish = gate();
  const patient = client.worker({ outage: () => finish.opened });
  const other = cluster.connect(t);
  const impatient = other.worker({ outage: () => finish.opened });
  await Promise.all([patient.start(), impatient.start()]);
  await until(() => patient.running && impatient.running);
  await Promise.all(cluster.servers.map((server) => cluster.kill(server))).finally(finish.open);
  setTimeoutMs(other, 1000);
  impatient.stop();
  await assert.rejects(impatient.run(), { name: "OutcomeUnknownError", message: /acks of 1 jobs/ });
  await cluster.heal();
  await until(async () => (await queue.info()).stats.counters.acked === 1);
});

test("a worker that starts in an outage keeps trying until it is stopped", async (t) => {
  const client = cluster.connect(t);
  await client.queue("early").declare();
  await Promise.all(cluster.servers.map((server) => cluster.kill(server)));
  let starts = 0;
  const start = async (hasTasks: boolean) => {
    const own = cluster.connect(t, { timeoutMs: 100 });
    const tasks = new Tasks(own);
    tasks.task("get", () => 7);
    tasks.onProcessStart(() => starts++);
    const worker = hasTasks ? tasks.worker() : own.worker({ early() {} });
    await Promise.race([worker.run(), until(() => own.warnings.some((it) => /keep trying.*127.0.0.1/.test(it)))]);
    setTimeoutMs(own, 60_000);
    assert.deepEqual(worker.health(), { live: true, ready: false });
    return worker;
  };
  for (const hasTasks of [true, false]) {
    const worker = await start(hasTasks);
    worker.stop();
    await worker.run();
  }
  const workers = [await start(true), await start(false)];
  await cluster.heal();
  await until(() => workers.every((worker) => worker.health().ready));
  assert.equal(await (await new Tasks(client).declare("get").enqueue()).result(), 7);
  assert.equal(starts, 2);
});
