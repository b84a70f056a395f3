// Keeps a number of worker processes running, and replaces them without a gap.

import { deferred } from "../async.js";
import type { WorkerHealth } from "../worker/worker.js";
import { log } from "./log.js";
import type { Settings } from "./settings.js";
import { TICK_MS, WorkerProcess } from "./worker-process.js";

/** The pause after a process has ended without running a job, in milliseconds. It doubles with each in a row. */
const RESTART_MS = 100;
const RESTART_MAX_MS = 10_000;
/** A launcher such as `npx` forwards a signal that its group gets too, so those within this many milliseconds are one. */
const SAME_SIGNAL_MS = 500;

/** One of `--processes`: a working process, its successor and its retiring predecessors, which share one concurrency. */
interface Line {
  /** The oldest is first. */
  processes: WorkerProcess[];
  failures: number;
  spawnsFrom: number;
}

export class Supervisor {
  readonly #lines: Line[];
  readonly #status = deferred<number>();
  /** The processes that run the code from before a reload. */
  readonly #outdated = new WeakSet<WorkerProcess>();
  #wasReady = false;
  #hasFailed = false;
  #stoppedAt: number | undefined;
  #isForced = false;
  #loggedTasks = "";

  constructor(private readonly settings: Settings) {
    this.#lines = Array.from({ length: settings.processes }, () => ({ processes: [], failures: 0, spawnsFrom: 0 }));
  }

  get #processes(): WorkerProcess[] {
    return this.#lines.flatMap((line) => line.processes);
  }

  /** Resolves with the exit status, when all processes and their subprocesses are gone. */
  async run(): Promise<number> {
    const tick = () => {
      for (const each of this.#processes) each.tick(performance.now());
      for (const line of this.#lines) this.#review(line);
    };
    log("info", `supervising ${this.settings.processes} worker processes`);
    const timer = setInterval(tick, TICK_MS);
    tick();
    const status = await this.#status.promise;
    clearInterval(timer);
    if (status === 0) log("info", "worker stopped");
    return status;
  }

  /** It is live whenever it answers, because it replaces stuck processes itself. */
  health(): WorkerHealth {
    // A retiring process stands in for its successor, so that a replacement does not fail the probe.
    return { live: true, ready: this.#stoppedAt === undefined && this.#processes.some((it) => it.isReady) };
  }

  /** Stops the processes. SIGQUIT or a second request ends their grace period. A closing terminal repeats SIGHUP. */
  onSignal(signal: string): void {
    const isRepeated = this.#stoppedAt !== undefined && performance.now() - this.#stoppedAt >= SAME_SIGNAL_MS;
    if (this.#isForced) return;
    if (signal === "SIGQUIT" || (isRepeated && signal !== "SIGHUP")) {
      this.#isForced = true;
      log("warning", `got ${signal}; stopping at once`);
    } else if (this.#stoppedAt === undefined) {
      const grace = this.settings.worker.shutdownTimeoutMs / 1000;
      log("info", `got ${signal}; waiting up to ${grace} s for the running jobs. Repeat it to stop at once`);
    }
    this.#stop();
  }

  #stop(): void {
    if (this.#stoppedAt === undefined) {
      // The exit status describes the stop, and not the earlier failure of a process that is still being cleaned up.
      for (const each of this.#processes) each.hasFailed = false;
      this.#stoppedAt = performance.now();
    }
    for (const each of this.#processes) each.stop(this.#isForced);
  }

  reload(file: string): void {
    log("info", `${file} has changed; reloading`);
    for (const each of this.#processes) {
      this.#outdated.add(each);
      each.stop();
    }
    for (const line of this.#lines) line.failures = line.spawnsFrom = 0;
  }

  #review(line: Line): void {
    this.#wasReady ||= line.processes.some((it) => it.wasReady);
    for (const each of line.processes) if (each.state === "gone") this.#remove(line, each);
    if (this.#stoppedAt !== undefined) {
      if (this.#processes.length === 0) this.#status.resolve(this.#hasFailed ? 1 : 0);
      return;
    }
    const retiring = line.processes.filter((it) => it.state === "retiring");
    const [current, successor] = line.processes.filter((it) => it.state !== "retiring");
    if (current?.state === "prepared") this.#logTasks(current.tasks.join(", "));
    current?.work(retiring.reduce((taken, it) => taken + it.running.size, 0));
    if (current?.isOverMemory && successor?.state === "prepared") current.retire();
    // The end of a process that has run no job decides on the pause.
    if (performance.now() < line.spawnsFrom || retiring.some((it) => it.starts === 0 && !this.#outdated.has(it)))
      return;
    if (!current || (current.needsSuccessor && !successor)) {
      line.processes.push(new WorkerProcess(this.settings, () => this.#review(line)));
    }
  }

  #logTasks(tasks: string): void {
    if (tasks && tasks !== this.#loggedTasks) log("info", `tasks: ${tasks}`);
    this.#loggedTasks = tasks;
  }

  #logFailure({ failure, running }: WorkerProcess, consequence: string): void {
    if (!failure) return;
    const jobs = [...running.values()].slice(0, 10).map((job) => `\nIt was running ${job.name}`);
    log("error", `${failure}${consequence}${jobs.join("")}`);
  }

  #remove(line: Line, gone: WorkerProcess): void {
    line.processes = line.processes.filter((it) => it !== gone);
    if (this.#stoppedAt !== undefined) {
      this.#logFailure(gone, "");
      this.#hasFailed ||= gone.hasFailed;
    } else if (gone.starts > 0 || this.#outdated.has(gone)) {
      this.#logFailure(gone, "; replacing it");
      line.failures = 0;
    } else if (this.settings.reload && !gone.wasReady) {
      log("error", `${gone.failure ?? "the worker has not started"}; waiting for a change`);
      line.spawnsFrom = Number.POSITIVE_INFINITY;
    } else if (this.#wasReady) {
      this.#logFailure(gone, "; replacing it");
      line.spawnsFrom = performance.now() + Math.min(RESTART_MS * 2 ** line.failures++, RESTART_MAX_MS);
    } else {
      // A wrong option, hook or token would fail again.
      this.#logFailure(gone, " before it was ready; stopping");
      this.#hasFailed = true;
      this.#stop();
    }
  }
}
