// Finds the jobs that run unusually long. The rule is that of the Python client, in restante/_slow_jobs.py.

import type { Run, Source } from "./job.js";

/** A job is reported once it has made no progress for this long, and for `USUAL_FACTOR` times its usual duration. */
const SILENT_MS = 60_000;
const USUAL_FACTOR = 3;
/** The weight of the latest job in the usual duration, which is a moving average. */
const LATEST_WEIGHT = 0.2;
/** Any sender chooses a task's name, so the number of a queue's tasks with a usual duration is bounded. */
const TASKS_MAX = 1000;

export class SlowJobs {
  /** The usual duration in milliseconds, by queue and task. */
  readonly #usual = new Map<Source, Map<string | undefined, number>>();

  /** Counts the duration of a job that has succeeded. */
  record(now: number, { source, task, started }: Run): void {
    let tasks = this.#usual.get(source);
    if (!tasks) {
      tasks = new Map();
      this.#usual.set(source, tasks);
    }
    const usual = tasks.get(task);
    if (usual !== undefined) tasks.set(task, usual + (now - started - usual) * LATEST_WEIGHT);
    else if (tasks.size < TASKS_MAX) tasks.set(task, now - started);
  }

  /**
   * Returns the warning for a job that is due, which it is again when its silence has doubled. Only a debugger can see
   * where a handler awaits, so the warning has the last report of progress in place of a stack.
   */
  check(now: number, run: Run): string | undefined {
    const { progress, started } = run;
    const silentMs = now - (progress?.at ?? started);
    if (silentMs < Math.max(SILENT_MS, 2 * run.warnedAfterMs)) return undefined;
    const usual = this.#usual.get(run.source)?.get(run.task);
    if (silentMs < USUAL_FACTOR * (usual ?? 0)) return undefined;
    run.warnedAfterMs = silentMs;
    const { group } = run.lease.message;
    const name = run.describe(typeof group === "string" ? `, group ${JSON.stringify(group.slice(0, 200))}` : "");
    const silence = progress
      ? `and last reported progress ${Math.round(silentMs / 1000)} s ago: ${JSON.stringify(progress.text)}`
      : "without progress";
    const comparison = usual === undefined ? "" : `; it usually takes ${(usual / 1000).toFixed(3)} s`;
    return `${name} has run for ${Math.round((now - started) / 1000)} s ${silence}${comparison}`;
  }
}
