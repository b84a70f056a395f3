// Jest's jsdom selects packages as for a browser, and has no `fetch`, `TextEncoder` or `setImmediate`.
const { connect, Tasks } = require("restante");

test("a task runs under jsdom", async () => {
  const client = connect();
  const tasks = new Tasks(client);
  const greet = tasks.task("greet", ({ name }, { job }) => {
    job.progress("greeting");
    return `hello ${name}`;
  });
  await tasks.worker().start();
  expect(await (await greet.enqueue({ name: "Zoë" })).result()).toBe("hello Zoë");
  await client.close();
}, 60_000);
