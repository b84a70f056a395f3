// Usage: node bullmq.mjs worker|producer HOST:PORT JOBS [single]
//
// Settings: `addBulk` of 200 jobs with 4 calls in flight, `removeOnComplete`, an event stream that is trimmed to its
// minimum, and a concurrency of 200. All else is the default. Bulks of 1,000, and a concurrency of 50, 500 or 2,000,
// took more CPU time per job.
import { once } from "node:events";
import { Queue, Worker } from "bullmq";
import { enqueueOneAtATime } from "./single.mjs";

const BULK = 200;
const IN_FLIGHT = 4;
const CONCURRENCY = 200;

const [role, address, count, mode] = process.argv.slice(2);
const jobs = Number(count);
const [host, port] = address.split(":");
const connection = { host, port: Number(port) };

if (role === "worker") {
  const worker = new Worker("bench", async () => {}, { connection, concurrency: CONCURRENCY });
  let completed = 0;
  // The event follows Redis's confirmation.
  const done = new Promise((resolve) => worker.on("completed", () => ++completed === jobs && resolve()));
  await worker.waitUntilReady();
  console.log("ready");
  await done;
  console.log("done");
  await worker.close();
} else {
  const defaultJobOptions = { removeOnComplete: true };
  const queue = new Queue("bench", { connection, defaultJobOptions, streams: { events: { maxLen: 0 } } });
  await queue.waitUntilReady();
  console.log("ready");
  await once(process.stdin, "data");
  process.stdin.destroy();
  let next = 0;
  const add = async () => {
    while (next < jobs) {
      const length = Math.min(BULK, jobs - next);
      await queue.addBulk(Array.from({ length }, () => ({ name: "noop", data: { i: next++ } })));
    }
  };
  if (mode === "single") await enqueueOneAtATime(jobs, (i) => queue.add("noop", { i }));
  else await Promise.all(Array.from({ length: IN_FLIGHT }, add));
  await queue.close();
}
