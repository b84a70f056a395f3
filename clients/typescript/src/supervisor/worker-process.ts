// One worker process, as its supervisor sees it.

import { type ChildProcess, fork } from "node:child_process";
import { createInterface } from "node:readline";
import type { Readable } from "node:stream";
import { backoff, ignore, randomId, sleep } from "../async.js";
import { type ProcessTree, signalProcess } from "../platform/process-tree.js";
import { giveUp, RETURN, type Settlement } from "../worker/verdicts.js";
import { Custody } from "./custody.js";
import { log } from "./log.js";
import {
  EXIT_MS,
  familyOf,
  type JobReport,
  MARKER,
  type Order,
  REPORT_FD,
  type Report,
  WATCHDOG_FD,
} from "./protocol.js";
import type { Settings } from "./settings.js";

/** The period of `tick`. Like all durations here, it is in milliseconds. */
export const TICK_MS = 100;
/** An event loop or a watchdog that has not reported for this long is not running. */
const SILENT_MS = 1000;
/** How long to wait for killed processes, which may be stuck in the kernel. */
const KILL_MS = 30_000;

interface Job extends JobReport {
  /** When it was or will be interrupted. */
  stopsAt: number;
  /** When the supervisor may next extend its lease. */
  extendsAt: number;
}

export class WorkerProcess {
  /** A `prepared` process waits for the order to work. A `retiring` one starts no more jobs. */
  state: "loading" | "prepared" | "working" | "retiring" | "gone" = "loading";
  /** Whether it has attached to its queues, and whether it is still connected. */
  wasReady = false;
  isReady = false;
  /** It has crashed, or has interrupted jobs in order to stop. */
  hasFailed = false;
  /** How it has ended, if that was by itself and a failure. */
  failure: string | undefined;
  /** The names of its tasks, once it is prepared. */
  tasks: string[] = [];
  isOverMemory = false;
  /** The number of jobs that it has started and not declined. */
  starts = 0;
  readonly running = new Map<number, Job>();
  /** The jobs that have ended, and whose settlement may not have reached the cluster. */
  #ended: Job[] = [];
  readonly #child: ChildProcess;
  readonly #family: ProcessTree;
  #custody: Custody | undefined;
  readonly #spawnedAt = performance.now();
  #loadMs = 0;
  #workingSince = 0;
  #taken: number | undefined;
  /** Silence is counted in ticks, so that a pause of the supervisor or the machine is not taken for it. */
  #loopSilentMs = 0;
  #watchdogSilentMs = 0;
  #exitingMs = 0;
  /** The serial of the job whose code ran last. */
  #current = 0;
  #graceEndsAt = Number.POSITIVE_INFINITY;
  #isEnding = false;

  constructor(
    private readonly settings: Settings,
    private readonly changed: () => void,
  ) {
    const marker = randomId();
    this.#child = fork(new URL("child.js", import.meta.url), [JSON.stringify(settings)], {
      detached: true,
      env: { ...process.env, [MARKER]: marker },
      execArgv: [...process.execArgv, ...settings.imports.flatMap((module) => ["--import", module])],
      stdio: ["ignore", "inherit", "inherit", "pipe", "pipe", "ipc"],
    });
    this.#family = familyOf(this.#child.pid, marker);
    this.#child.on("error", (error) => this.#onExit(`has failed (${error.message})`));
    this.#child.on("exit", (code, signal) => {
      this.#onExit(code === 0 ? undefined : signal ? `was killed by ${signal}` : `exited with status ${code}`);
    });
    this.#read<Report>(REPORT_FD, (report) => this.#onReport(report));
    this.#read<number>(WATCHDOG_FD, (serial) => {
      this.#current = serial;
      this.#watchdogSilentMs = 0;
    });
  }

  get #name(): string {
    return `worker process ${this.#child.pid}`;
  }

  /** Whether its replacement should be loaded now, so as to be prepared in time. */
  get needsSuccessor(): boolean {
    if (this.state !== "working") return false;
    const { maxJobs = Number.POSITIVE_INFINITY, concurrency } = this.settings.worker;
    const rate = this.starts / Math.max(performance.now() - this.#workingSince, TICK_MS);
    return this.isOverMemory || maxJobs - this.starts <= concurrency + 3 * rate * this.#loadMs;
  }

  /** Lets it take jobs once it is prepared, with `taken` fewer slots than its concurrency. */
  work(taken: number): void {
    if (this.state === "prepared") {
      this.state = "working";
      this.#workingSince = performance.now();
    }
    if (this.state !== "working" || taken === this.#taken) return;
    this.#taken = taken;
    this.#order({ type: "work", taken });
  }

  retire(): void {
    this.#order({ type: "retire" });
  }

  /** Makes it stop. Its jobs are interrupted after the grace period, or `atOnce`. */
  stop(atOnce = false): void {
    const graceMs = atOnce ? 0 : this.settings.worker.shutdownTimeoutMs;
    this.#graceEndsAt = Math.min(this.#graceEndsAt, performance.now() + graceMs);
    // It reads no orders before it has imported the application.
    if (this.state === "loading") this.#child.kill("SIGTERM");
    this.#order({ type: atOnce ? "interrupt" : "stop" });
    if (this.state !== "gone") this.state = "retiring";
  }

  /** Enforces the limits that the process cannot enforce itself. */
  tick(now: number): void {
    if (this.#isEnding || this.state === "loading") return;
    const { maxBlockedMs, worker } = this.settings;
    this.#loopSilentMs += TICK_MS;
    this.#watchdogSilentMs += TICK_MS;
    const isOverdue = (since: number) => now >= since + worker.killAfterMs;
    if (this.state === "retiring") {
      // A result may wait for the cluster as long as the process itself is willing to.
      const isDone =
        this.#ended.length === 0 && [...this.running.values()].every((job) => job.outcome && isOverdue(job.stopsAt));
      if (isDone || isOverdue(this.#graceEndsAt)) this.#exitingMs += TICK_MS;
      if (this.#exitingMs >= EXIT_MS) this.#kill("it has not exited in time");
    }
    if (this.#loopSilentMs < SILENT_MS) return;

    // A process that is stopped altogether is a silent worker: no job is to blame, and its leases expire.
    const isAlive = this.#watchdogSilentMs < SILENT_MS;
    this.isReady &&= isAlive;
    const culprit = isAlive ? this.running.get(this.#current) : undefined;
    if (culprit && (isOverdue(culprit.stopsAt) || this.#loopSilentMs >= maxBlockedMs)) {
      const limit = now >= culprit.stopsAt ? `timed out after ${culprit.timeoutMs} ms` : "exceeded --max-blocked";
      culprit.outcome ??= { ...culprit.failure, reason: `${limit} while it blocked the event loop` };
      this.#kill(`${culprit.name} blocks its event loop`);
    } else if (isOverdue(this.#graceEndsAt) && this.running.size > 0) {
      this.#kill("its event loop is blocked at the end of the grace period");
    } else if (this.#loopSilentMs >= maxBlockedMs) {
      // The cluster sees a death, and finds the cause by isolating the jobs.
      this.#onExit("was killed, because it was silent for longer than --max-blocked");
    } else if (isAlive) {
      for (const job of [...this.running.values(), ...this.#ended]) void this.#extend(now, job, job === culprit);
    }
  }

  async #extend(now: number, job: Job, isCulprit: boolean): Promise<void> {
    if (now < job.extendsAt || !this.#custody) return;
    job.extendsAt = Number.POSITIVE_INFINITY;
    if (!(await this.#custody.extend(job))) {
      job.stopsAt = Math.min(job.stopsAt, now);
      job.outcome ??= RETURN;
    }
    // Only an extension shows that the blocking job was cancelled.
    job.extendsAt = now + Math.min(job.leaseMs / 3, isCulprit ? SILENT_MS : job.leaseMs);
  }

  #order(order: Order): void {
    if (this.#child.connected) this.#child.send(order, ignore);
  }

  #read<T>(fd: number, take: (value: T) => void): void {
    const input = this.#child.stdio?.[fd] as Readable | undefined;
    if (!input) return;
    createInterface({ input })
      .on("error", ignore)
      .on("line", (line) => {
        let value: T;
        try {
          value = JSON.parse(line);
        } catch {
          // The process was killed while it wrote its last line.
          return;
        }
        take(value);
      });
  }

  #onReport(report: Report): void {
    this.#loopSilentMs = 0;
    switch (report.type) {
      case "access":
        this.#custody ??= new Custody(report.access);
        this.#custody.access = report.access;
        break;
      case "prepared":
        if (this.state === "loading") this.state = "prepared";
        this.tasks = report.tasks;
        this.#loadMs = performance.now() - this.#spawnedAt;
        break;
      case "ready": {
        this.wasReady = this.isReady = true;
        const { concurrency } = this.settings.worker;
        log("info", `worker ready: queues ${report.queues.join(", ")}, concurrency ${concurrency}`, this.#child.pid);
        break;
      }
      case "retiring":
        if (this.state !== "gone") this.state = "retiring";
        break;
      case "job":
        this.#onJob(report.job);
        break;
      case "ended":
        this.#onEnded(report.serial, report.settlement);
        break;
      case "beat": {
        const unconfirmed = new Set(report.unconfirmed);
        this.#ended = this.#ended.filter((job) => unconfirmed.has(job.lease));
        this.isReady = report.isReady;
        this.#checkMemory(report.memory);
        break;
      }
      case "abandoned":
        this.#kill("it has a hung job");
    }
    this.changed();
  }

  #onJob(job: JobReport): void {
    const known = this.running.get(job.serial);
    if (!known) this.starts++;
    this.hasFailed ||= job.interruption === "shutdown";
    const stopsAt = performance.now() + (job.stopsInMs ?? Number.POSITIVE_INFINITY);
    // The tag belongs to the consumer that the job started with, which the process may since have replaced.
    this.running.set(job.serial, Object.assign(job, { consumer: (known ?? job).consumer, stopsAt, extendsAt: 0 }));
  }

  #onEnded(serial: number, settlement: Settlement): void {
    const job = this.running.get(serial);
    if (!job) return;
    if (settlement.action === "decline") this.starts--;
    job.outcome = settlement;
    this.running.delete(serial);
    this.#ended.push(job);
  }

  #checkMemory(bytes: number): void {
    // A limit below the size of a new process must not replace idle processes for ever.
    if (this.isOverMemory || this.starts === 0 || bytes <= (this.settings.maxMemory ?? bytes)) return;
    this.isOverMemory = true;
    const [used, limit] = [bytes, this.settings.maxMemory ?? 0].map((it) => Math.floor(it / 2 ** 20));
    log("warning", `this process uses ${used} MiB, which exceeds its max_memory of ${limit} MiB`, this.#child.pid);
  }

  #onExit(failure: string | undefined): void {
    this.#end(async () => {
      const wasStoppedEarly = !this.wasReady && Number.isFinite(this.#graceEndsAt);
      if (failure && !wasStoppedEarly) {
        this.hasFailed = true;
        this.failure = `${this.#name} ${failure}`;
      }
      await this.#killFamily();
    });
  }

  /** Kills it with its subprocesses, and then settles its jobs. Those without an outcome spend no attempt. */
  #kill(why: string): void {
    this.#end(async () => {
      log("error", `killing ${this.#name}: ${why}`);
      this.hasFailed = true;
      this.#family.signal("SIGSTOP");
      // Its last reports may still be in the pipe.
      await sleep(TICK_MS);
      const verdicts = [...this.running.values(), ...this.#ended].map((job): [Job, Settlement] => {
        return [job, job.outcome ?? giveUp(job.startsOnce, "its process was killed")];
      });
      const kill = () => this.#killFamily();
      await (this.#custody?.settleAfter(kill, verdicts) ?? kill());
    });
  }

  #end(cleanUp: () => Promise<void>): void {
    if (this.#isEnding) return;
    this.#isEnding = true;
    this.state = "retiring";
    void cleanUp().then(() => {
      this.#custody?.close();
      this.state = "gone";
      this.changed();
    });
  }

  async #killFamily(): Promise<void> {
    const deadline = performance.now() + KILL_MS;
    this.#family.refresh();
    if (this.#child.pid) signalProcess(-this.#child.pid, "SIGKILL");
    for (let polls = 0; this.#family.signal("SIGKILL") > 0; polls++) {
      if (performance.now() >= deadline) return log("error", `${this.#name} leaves subprocesses that cannot be killed`);
      await sleep(backoff(polls));
    }
  }
}
