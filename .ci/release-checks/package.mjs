// Runs a task with the npm package against the server whose path is the argument.
import assert from "node:assert";
import { spawn } from "node:child_process";
import { connect, Tasks } from "restante";

process.env.RESTANTE_SERVERS = "127.0.0.1:18080";
const server = spawn(process.argv[2], ["serve", "--listen", process.env.RESTANTE_SERVERS], { stdio: "ignore" });
try {
  const client = connect();
  const tasks = new Tasks(client);
  const add = tasks.task("add", async ({ a, b }) => a + b);
  await tasks.worker({ concurrency: 1 }).start();
  assert.equal(await (await add.enqueue({ a: 1, b: 2 })).result(), 3);
  await client.close();
  console.log("the npm package ran a task");
} finally {
  server.kill();
}
