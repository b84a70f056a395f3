// The fleet's application in Node. `app.py` describes it.
import { once } from "node:events";
import { appendFileSync } from "node:fs";
import { createServer } from "node:net";
import { setTimeout } from "node:timers/promises";
import { connect, Tasks } from "restante";

const { EVENTS, RESTANTE_RELEASE, RESTANTE_SERVERS, WORKER } = process.env;
export const tasks = new Tasks(connect({ servers: RESTANTE_SERVERS.split(",") }), { application: "node" });

const note = (event, number) => appendFileSync(EVENTS, `${Date.now() / 1000} ${event} ${number} ${WORKER} ${process.pid}\n`);

/** A Standard Schema that allows only these arguments. */
function only(...names) {
  const validate = (value) => {
    const other = Object.keys(value).find((name) => !names.includes(name));
    return other ? { issues: [{ message: `unexpected argument ${other}` }] } : { value };
  };
  return { "~standard": { version: 1, vendor: "fleet", validate } };
}

function define(name, options, work) {
  const run = async (args, { job }) => {
    const lock = createServer().listen({ path: `\0fleet-${job.key ?? args.number}`.padEnd(108, "."), exclusive: true });
    await once(lock, "listening").catch(() => note("overlap", args.number));
    note("start", args.number);
    await work(args, job);
    note("end", args.number);
    lock.close();
  };
  return tasks.task(name, run, options);
}

const sleep = ({ seconds }) => setTimeout(seconds * 1000);

define("hung", { queue: "slow", timeoutMs: 2000 }, (_, job) => sleep({ seconds: job.attempt === 1 ? 3600 : 0 }));
define("poison", { queue: "fast" }, async () => {
  await setTimeout(100);
  process.kill(process.pid, "SIGKILL");
});
define("short", { queue: "fast", input: only("number", "seconds", ...(RESTANTE_RELEASE === "2" ? ["label"] : [])) }, sleep);
define("long", { queue: "slow" }, sleep);
if (RESTANTE_RELEASE === "2") {
  const added = define("added", { queue: "fast" }, sleep);
  tasks.schedule("node-yearly", added, { number: -2, seconds: 0 }, { everyMs: 365 * 86_400_000 });
}
