// The main module of a worker process. It imports the application, runs its worker, and reports to the supervisor.

import { createHook } from "node:async_hooks";
import { writeSync } from "node:fs";
import { pathToFileURL } from "node:url";
import { Worker as Thread } from "node:worker_threads";
import { show } from "../arguments.js";
import { deferred, ignore } from "../async.js";
import { invalid, RestanteError } from "../errors.js";
import type { Run } from "../worker/job.js";
import type { Controls } from "../worker/supervision.js";
import type { Settlement } from "../worker/verdicts.js";
import type { Worker } from "../worker/worker.js";
import { isLogged, log, setLogLevel } from "./log.js";
import { BEAT_MS, EXIT_MS, familyOf, MARKER, type Order, REPORT_FD, type Report, STOP_SIGNALS } from "./protocol.js";
import type { Settings } from "./settings.js";

/** How often the supervisor is given the current token, in milliseconds. */
const ACCESS_MS = 5000;
/** How long pending I/O and `beforeExit` handlers may delay the exit, in milliseconds. */
const LINGER_MS = 2000;

const settings: Settings = JSON.parse(process.argv.pop() as string);
setLogLevel(settings.logLevel);
const marker = process.env[MARKER];
/** The serial of the job whose code is executing, for the watchdog. */
const current = new Int32Array(new SharedArrayBuffer(4));

function report(message: Report): void {
  // Newer versions of `readline` also end a line at these separators.
  const json = JSON.stringify(message).replaceAll("\u2028", "\\u2028").replaceAll("\u2029", "\\u2029");
  const line = Buffer.from(`${json}\n`);
  try {
    for (let written = 0; written < line.length; ) written += writeSync(REPORT_FD, line, written);
  } catch {
    // The supervisor has died, and the `disconnect` event follows.
  }
}

function reportJob(run: Run): void {
  const { serial, name, lease, timeoutMs, outcome = run.verdict } = run;
  const { consumer } = run.source;
  const stopsAt = run.interruptedAt ?? (timeoutMs === undefined ? undefined : run.started + timeoutMs);
  const job = {
    serial,
    name,
    queue: consumer.queue,
    consumer: consumer.identity,
    tag: lease.message.tag,
    lease: lease.message.lease,
    leaseMs: consumer.leases.duration,
    startsOnce: lease.startsOnce,
    stopsInMs: stopsAt === undefined ? undefined : stopsAt - performance.now(),
    timeoutMs,
    failure: run.failedAttempt(""),
    interruption: run.interruption?.code,
    outcome,
  };
  report({ type: "job", job });
}

/** Logs the end of a job, unless the worker reports it as a failure, a timeout or a decline. */
function logEnd(run: Run, { action, delay_ms }: Settlement): void {
  if (run.interruption) {
    const { code } = run.interruption;
    if (code !== "timed_out")
      log("warning", `${run.name} was interrupted in attempt ${run.lease.message.attempt}: ${code}`);
  } else if (action === "postpone" || action === "release") {
    log("info", `${run.name} was postponed by ${(delay_ms ?? 0) / 1000} s`);
  } else if (action === "ack" && isLogged("info")) {
    log("info", `${run.name} finished in ${((performance.now() - run.started) / 1000).toFixed(3)} s`);
  }
}

async function reportAccess({ transport, query }: Controls): Promise<void> {
  const { servers, namespace } = transport.settings;
  const token = (await transport.credentials()).authorization?.replace("Bearer ", "");
  const pems = Object.entries(transport.settings.tls).map(([name, pem]) => [name, pem && Buffer.from(pem).toString()]);
  report({ type: "access", access: { servers, namespace, token, tls: Object.fromEntries(pems), query } });
}

/** The application may be a bundle with its own copy of this package, so `instanceof` does not apply to its exports. */
async function load({ file, exportName, worker: options }: Settings): Promise<Worker> {
  const module = await import(pathToFileURL(file).href);
  const name = exportName ?? "tasks";
  // The default export of a CommonJS module has all of its exports.
  const fallback = exportName ? undefined : (module.default?.default ?? module.default);
  const target = module[name] ?? module.default?.[name] ?? fallback;
  const worker = typeof target === "function" ? await target(options) : target?.worker?.(options);
  if (typeof worker?.supervise === "function") return worker;
  const expected = "a Tasks object, or a function that returns a worker";
  throw invalid(`the export ${show(name)} of ${file} must be ${expected}, but is ${show(target)}`);
}

async function work(worker: Worker): Promise<void> {
  const mayWork = deferred();
  const controls = worker.supervise({
    async prepared() {
      await reportAccess(controls);
      report({ type: "prepared", tasks: controls.tasks });
      await mayWork.promise;
    },
    attached: () => report({ type: "ready", queues: controls.queues }),
    started(run) {
      current[0] = run.serial;
      reportJob(run);
    },
    changed: reportJob,
    ended(run, settlement) {
      report({ type: "ended", serial: run.serial, settlement });
      logEnd(run, settlement);
    },
    retiring() {
      report({ type: "retiring" });
      if (controls.isAttached()) log("info", `starting no more jobs; ${worker.running} are running`);
    },
    isAlive: () => process.connected,
  });
  const { platform } = controls.transport;
  // A logger of the application's own keeps getting its client's warnings.
  if (controls.transport.settings.logger === console) controls.transport.log = log;
  createHook({ before: () => (current[0] = platform.owner()?.serial ?? 0) }).enable();

  process.on("message", (order: Order) => {
    if (order.type === "stop") return worker.stop();
    if (order.type !== "work") return controls[order.type]();
    controls.leaveSlots(order.taken);
    mayWork.resolve();
  });
  for (const event of ["disconnect", ...STOP_SIGNALS]) process.on(event, () => worker.stop());
  if (!process.connected) return;

  const beat = () => {
    const memory = settings.maxMemory ? process.memoryUsage.rss() : 0;
    report({ type: "beat", isReady: controls.isAttached(), memory, unconfirmed: controls.unconfirmed() });
  };
  setInterval(beat, BEAT_MS).unref();
  setInterval(() => reportAccess(controls).catch(ignore), ACCESS_MS).unref();
  await worker.start();
  // `start` logs the error.
  await worker.run().catch(() => (process.exitCode = 1));
}

/** Only the worker can check the queues of `--weight`, and its error names its own option. */
const withFlag = (message: string) => (settings.worker.weights ? message.replace(/^weights /, "--weight ") : message);

/** The last exit handler. */
function atExit(hasHungJobs: boolean): void {
  if (!process.connected) {
    familyOf(process.pid, marker).signal("SIGKILL");
  } else if (hasHungJobs) {
    // The connections must stay open until the supervisor has taken over, or the cluster would see a death.
    report({ type: "abandoned" });
    Atomics.wait(current, 0, Atomics.load(current, 0), EXIT_MS);
  }
}

async function main(): Promise<void> {
  const orphanMs = settings.worker.shutdownTimeoutMs + settings.worker.killAfterMs + EXIT_MS;
  const workerData = { current, marker, orphanMs };
  // The thread must not load the application's `--import` modules.
  new Thread(new URL("watchdog.js", import.meta.url), { workerData, execArgv: [], env: {} }).unref();
  let worker: Worker | undefined;
  try {
    worker = await load(settings);
    await work(worker);
  } catch (error) {
    // Only Node's own report of a syntax error has its file and line.
    if (!worker && !(error instanceof RestanteError)) throw error;
    if (error instanceof RestanteError) log("error", `the worker has failed: ${withFlag(error.message)}`);
    else console.error(error);
    process.exitCode = 1;
    await worker?.run().catch(ignore);
  }
  process.on("exit", () => atExit((worker?.running ?? 0) > 0));
  process.channel?.unref();
  // Node emits `beforeExit` only if nothing is left open, but producers and error trackers flush in it.
  const timer = setTimeout(() => process.emit("beforeExit", Number(process.exitCode ?? 0)), LINGER_MS / 4).unref();
  process.once("beforeExit", () => clearTimeout(timer));
  setTimeout(() => process.exit(), LINGER_MS).unref();
}

void main();
