// Runs a task with the npm package against the server that RESTANTE names.
import assert from "node:assert";
import { connect, Tasks } from "restante";
import { Cluster } from "../../tests/harness/harness.mjs";

const cluster = await new Cluster({ names: ["a"] }).start();
process.env.RESTANTE_SERVERS = cluster.servers.join();
try {
  const client = connect();
  const tasks = new Tasks(client);
  const add = tasks.task("add", async ({ a, b }) => a + b);
  await tasks.worker({ concurrency: 1 }).start();
  assert.equal(await (await add.enqueue({ a: 1, b: 2 })).result(), 3);
  await client.close();
  console.log("the npm package ran a task");
} finally {
  await cluster.close();
}
