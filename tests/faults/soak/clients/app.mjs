// The Node tasks. As a program, it enqueues `tasks` or `flows`. See app.py and common.py.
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
const define = (name, handler) => tasks.task(`node-${name}`, (input, { job }) => handler(input, job), { queue: "node" });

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

async function enqueueFlow(message) {
  const parts = [part, pythonPart].map((task, index) => task.call({ ...message, index }));
  const flow = chord(parts, join.receive("results", message));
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

if (process.argv[2] === "tasks") await sendEach("task/node", 0.5, (message) => plain.enqueue(message));
if (process.argv[2] === "flows") await sendEach("flow/node", 0.25, enqueueFlow);
