// The Node tasks. As a program, it enqueues `tasks`, `flows` or `nested` flows, sends `mail`, or consumes its `inbox`.
// It sends over HTTP, and receives jobs over a WebSocket and mail as server-sent events. See app.py and common.py.
import { appendFileSync, existsSync, readFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import { chord, connect, RejectedError, Tasks } from "restante";

const TICK_MS = 2000;
const { ERA, HISTORY, PROGRAM, RESTANTE_CA } = process.env;
const client = connect({ tls: { ca: readFileSync(RESTANTE_CA) } });
export const tasks = new Tasks(client, { queues: { node: { resultTtlMs: 120_000, maxAttempts: 100, backoffMs: 200 } } });

function record(event, details) {
  const entry = { time: Date.now() / 1000, by: `${PROGRAM}:${process.pid}`, era: ERA, event, ...details };
  appendFileSync(HISTORY, `\n${JSON.stringify(entry)}`);
}

const recordDelivery = ({ id, redelivered }, details) => record("got", { ...details, id, redelivered });
const define = (name, handler, options) =>
  tasks.task(`node-${name}`, (input, { job }) => handler(input, job), { queue: "node", ...options });

const plain = define("job", async (message, job) => {
  await setTimeout(300);
  if (message.n % 50 === 49 && job.attempt === 1) throw new Error("this attempt is meant to fail");
  recordDelivery(job, message);
});
const part = define("part", async ({ stream, n, index }, job) => {
  await setTimeout(300);
  recordDelivery(job, { stream, n, part: index });
  return [n, index];
});
const join = define("join", (message, job) => recordDelivery(job, message));
const tick = define("tick", (_, job) =>
  recordDelivery(job, { stream: "schedule/node", n: Math.floor(Date.parse(job.headers["schedule-time"]) / TICK_MS) }),
);
tasks.schedule("node-tick", tick, {}, { everyMs: TICK_MS, missed: "all" });
const pythonPart = tasks.declare("part", { queue: "python" });

const merge = define("merge", ({ stream, n, results }, job) => {
  recordDelivery(job, { stream, n, part: "merge" });
  return results;
});
const branch = define(
  "branch",
  (message, job) => {
    recordDelivery(job, { ...message, part: "branch" });
    const parts = [part.call({ ...message, index: 1 }), pythonPart.call({ ...message, index: 2 })];
    return tasks.enqueue(chord(parts, merge.receive("results", message)));
  },
  { returnsFlow: true },
);

async function enqueueFlow(message, second = pythonPart.call({ ...message, index: 1 })) {
  const flow = chord([part.call({ ...message, index: 0 }), second], join.receive("results", message));
  for (;;) {
    try {
      return await tasks.enqueue(flow, { idempotencyKey: `${message.stream}-${message.n}` });
    } catch (error) {
      console.error(`retrying after ${error}`);
      await setTimeout(1000);
    }
  }
}

async function sendEach(name, perSecond, send) {
  for (let n = 0; !existsSync(`stop-${ERA}`); n++) {
    const message = { stream: `${name}:${process.pid}`, n };
    record("send", message);
    await send(message).then(
      () => record("acked", message),
      (error) => record(error instanceof RejectedError ? "rejected" : "unknown", { ...message, error: `${error}` }),
    );
    await setTimeout(1000 / perSecond - (Date.now() % (1000 / perSecond)));
  }
  await client.close();
}

async function consumeInbox() {
  for await (const message of client.inbox("node").consume()) {
    recordDelivery(message, message.json());
    await message.ack();
    record("settled", message.json());
  }
}

const ROLES = {
  tasks: () => sendEach("task/node", 0.5, (message) => plain.enqueue(message)),
  flows: () => sendEach("flow/node", 0.25, enqueueFlow),
  nested: () => sendEach("nested/node", 0.25, (message) => enqueueFlow(message, branch.call(message))),
  mail: () => sendEach("inbox/mail-node", 1, (message) => client.inbox("node").send(message)),
  inbox: consumeInbox,
};
// The worker imports this module, with other arguments.
await ROLES[process.argv[2]]?.();
