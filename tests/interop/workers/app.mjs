// The application that Node's `restante-worker` runs in the scenarios. `driver.py` describes the contract.
import { once } from "node:events";
import { createConnection } from "node:net";
import { createInterface } from "node:readline";
import { connect, DeadLetter, Postpone, Tasks } from "restante";

async function run({ name }, { signal }) {
  const driver = createConnection(process.env.DRIVER);
  driver.write(`${name}\n`);
  const tell = () => driver.write("interrupted\n");
  signal.addEventListener("abort", tell);
  const [line] = await once(createInterface(driver), "line");
  signal.removeEventListener("abort", tell);
  driver.end();
  const answer = JSON.parse(line);
  if (answer === "fail") throw new Error("failed");
  if (answer === "give up") throw new DeadLetter("given up");
  if (answer === "postpone") throw new Postpone(10);
  if (answer === "exit") process.exit(3);
  return answer;
}

const queues = process.env.QUEUES.split(",");
export const tasks = new Tasks(connect(), { queues: Object.fromEntries(queues.map((queue) => [queue, {}])) });
tasks.task("run", run, { queue: queues[0] });
if (process.env.BUILD === "new") tasks.task("added", run, { queue: queues[0] });
