// Usage: node bullmq-flow.mjs worker|producer HOST:PORT JOBS CONCURRENCY
//
// One flow of a parent and JOBS - 1 children, with `removeOnComplete` and an event stream that is trimmed to its
// minimum. All else is the default.
import assert from "node:assert/strict";
import { once } from "node:events";
import { FlowProducer, Queue, Worker } from "bullmq";

const [role, address, count, concurrency] = process.argv.slice(2);
const members = Number(count) - 1;
const [host, port] = address.split(":");
const connection = { host, port: Number(port) };

if (role === "worker") {
  let started = 0;
  const worker = new Worker("bench", async () => void started++, { connection, concurrency: Number(concurrency) });
  // The event follows Redis's confirmation.
  const done = new Promise((resolve) => worker.on("completed", (job) => job.name === "join" && resolve()));
  await worker.waitUntilReady();
  console.log("ready");
  await done;
  assert.equal(started, members + 1);
  console.log("done");
  await worker.close();
} else {
  // Only a queue sets the length of the event stream.
  const queue = new Queue("bench", { connection, streams: { events: { maxLen: 0 } } });
  const flows = new FlowProducer({ connection });
  await Promise.all([queue.waitUntilReady(), flows.waitUntilReady()]);
  console.log("ready");
  await once(process.stdin, "data");
  process.stdin.destroy();
  const opts = { removeOnComplete: true };
  const children = Array.from({ length: members }, (_, i) => ({ name: "noop", queueName: "bench", data: { i }, opts }));
  await flows.add({ name: "join", queueName: "bench", opts, children });
  await Promise.all([queue.close(), flows.close()]);
}
