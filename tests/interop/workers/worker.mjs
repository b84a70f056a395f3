// The TypeScript worker of the scenarios. `driver.py` describes the contract.
//
// Usage: node worker.mjs CONCURRENCY QUEUE...
import { once } from "node:events";
import { createConnection } from "node:net";
import { createInterface } from "node:readline";
import { connect, Decline } from "restante";

async function handle(job, { signal }) {
  if (job.headers.task !== "run" && process.env.BUILD !== "new") throw new Decline("unknown task");
  const driver = createConnection(process.env.DRIVER);
  driver.write(`${job.json().name}\n`);
  const tell = () => driver.write("interrupted\n");
  signal.addEventListener("abort", tell);
  const [answer] = await once(createInterface(driver), "line");
  signal.removeEventListener("abort", tell);
  driver.end();
  return answer;
}

const [concurrency, ...queues] = process.argv.slice(2);
const client = connect({ servers: process.env.RESTANTE_SERVERS.split(",") });
const handlers = Object.fromEntries(queues.map((queue) => [queue, handle]));
const weights = process.env.WEIGHT ? { [queues[0]]: Number(process.env.WEIGHT) } : undefined;
const worker = client.worker(handlers, { concurrency: Number(concurrency), weights });
process.once("SIGTERM", () => worker.stop());
await worker.run();
await client.close();
