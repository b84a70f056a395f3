// Usage: node restante-flow.mjs worker|producer HOST:PORT,... JOBS
//
// One chord of JOBS - 1 members and a callback. The settings are those of restante.mjs.
import assert from "node:assert/strict";
import { once } from "node:events";
import { chord, connect, Tasks } from "restante";

const [role, servers, count] = process.argv.slice(2);
const members = Number(count) - 1;
const client = connect({ servers });
const settings = { resultTtlMs: null };
const tasks = new Tasks(client, { queues: { bench: settings } });

let completed = 0;
const noop = tasks.task("noop", async () => void completed++, { queue: "bench" });
const join = tasks.task("join", async () => worker.stop(), { queue: "bench" });
const worker = tasks.worker({ concurrency: 100 });

if (role === "worker") {
  await worker.start();
  console.log("ready");
  // This resolves when the join's ack is confirmed.
  await worker.run();
  assert.equal(completed, members);
  console.log("done");
} else {
  await client.queue("bench").declare(settings);
  console.log("ready");
  await once(process.stdin, "data");
  process.stdin.destroy();
  const calls = Array.from({ length: members }, (_, i) => noop.call({ i }));
  await tasks.enqueue(chord(calls, join.call()));
}
await client.close();
