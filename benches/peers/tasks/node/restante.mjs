// Usage: node restante.mjs worker|producer HOST:PORT,... JOBS [single]
//
// Settings: the Tasks API with results turned off, `enqueueMany`, and a concurrency of 100. All else is the default.
import { once } from "node:events";
import { connect, Tasks } from "restante";
import { enqueueOneAtATime } from "./single.mjs";

const [role, servers, count, mode] = process.argv.slice(2);
const jobs = Number(count);
const client = connect({ servers });
const settings = { resultTtlMs: null };
const tasks = new Tasks(client, { queues: { bench: settings } });

let completed = 0;
const noop = tasks.task("noop", async () => void (++completed === jobs && worker.stop()), { queue: "bench" });
const worker = tasks.worker({ concurrency: 100 });

if (role === "worker") {
  await worker.start();
  console.log("ready");
  // This resolves when all acks are confirmed.
  await worker.run();
  console.log("done");
} else {
  await client.queue("bench").declare(settings);
  console.log("ready");
  await once(process.stdin, "data");
  process.stdin.destroy();
  if (mode === "single") await enqueueOneAtATime(jobs, (i) => noop.enqueue({ i }));
  else await noop.enqueueMany(Array.from({ length: jobs }, (_, i) => ({ i })));
}
await client.close();
