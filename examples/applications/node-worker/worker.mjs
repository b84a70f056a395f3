// Serves the task that `fastapi-shop` declares and enqueues.
import { connect, Tasks } from "restante";

const client = connect();
const tasks = new Tasks(client);

async function printLabel({ customer, parcels }) {
  return { text: `${parcels} for ${customer}` };
}

tasks.task("print-label", printLabel, { queue: "labels" });

const worker = tasks.worker({ concurrency: 8 });
for (const signal of ["SIGINT", "SIGTERM"]) process.once(signal, () => worker.stop());
await worker.run();
await client.close();
