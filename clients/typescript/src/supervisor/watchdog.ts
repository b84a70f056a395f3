// A thread in each worker process, which keeps running while a job blocks the event loop. It tells the supervisor which
// job that is, and ends the process if the supervisor has died and the process does not stop by itself.

import { writeSync } from "node:fs";
import { workerData } from "node:worker_threads";
import { BEAT_MS, familyOf, WATCHDOG_FD } from "./protocol.js";

const { current, marker, orphanMs } = workerData as { current: Int32Array; marker: string; orphanMs: number };
let supervisedAt = performance.now();

setInterval(() => {
  try {
    writeSync(WATCHDOG_FD, `${Atomics.load(current, 0)}\n`);
    supervisedAt = performance.now();
  } catch {
    if (performance.now() - supervisedAt < orphanMs) return;
    familyOf(process.pid, marker).signal("SIGKILL");
    process.kill(process.pid, "SIGKILL");
  }
}, BEAT_MS);
