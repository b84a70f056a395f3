// Usage: node job_search.mjs HOST:PORT JOBS MATCHES
//
// Fills the queue `shop` for job_search.py with dead letters, of which MATCHES have the task `send_receipt`.
import { connect, DeadLetter } from "../../clients/typescript/dist/esm/node.js";

const [jobs, matches] = process.argv.slice(3).map(Number);
const client = connect({ servers: process.argv[2], timeoutMs: 600_000 });
const limits = { maxMessages: 2 * jobs, maxBytes: 2048 * jobs };
await client.queue("shop.dlq").declare(limits);
await client.queue("shop").declare(limits);

const error = new DeadLetter("SMTPError: 421 try again later");
const worker = client.worker({ shop: () => Promise.reject(error) }, { concurrency: 100, maxJobs: jobs, onError() {} });
await worker.start();
for (let order = 0; order < jobs; order++) {
  const task = (order * matches) % jobs < matches ? "send_receipt" : `other_${order % 5}`;
  await client.producer().ready();
  void client.send({ queue: "shop" }, { order }, { headers: { task } });
}
await worker.run();
const { ready } = (await client.queue("shop.dlq").info()).stats;
if (ready !== jobs) throw new Error(`expected ${jobs} dead letters, but there are ${ready}`);
await client.close();
