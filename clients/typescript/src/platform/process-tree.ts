// Finds and signals the descendants of processes.

import { execFileSync } from "node:child_process";
import { readdirSync, readFileSync } from "node:fs";
import { setImmediate } from "node:timers";

export interface ProcessInfo {
  pid: number;
  parent: number;
  group: number;
  /** When it started, which tells it from a later process with the same pid. */
  birth: string;
  /** Read on first use. */
  environment?: string;
}

/** Returns a file of `/proc`, or an empty string if the process is gone or belongs to another user. */
function readProc(pid: number | string, file: string): string {
  try {
    return readFileSync(`/proc/${pid}/${file}`, "latin1");
  } catch {
    return "";
  }
}

/** Returns the pid, the state, the parent, the group and the start time of each process. */
function readTable(): (string | undefined)[][] {
  if (process.platform !== "linux") {
    const table = execFileSync("ps", ["-A", "-o", "pid,stat,ppid,pgid,lstart"], { encoding: "utf8", stdio: "pipe" });
    return table
      .split("\n")
      .slice(1)
      .map((line) => line.trim().split(/\s+/));
  }
  return readdirSync("/proc")
    .filter(Number)
    .map((pid) => {
      const stat = readProc(pid, "stat");
      // The fields follow the program's name, which may contain spaces and parentheses.
      const fields = stat.slice(stat.lastIndexOf(")") + 2).split(" ");
      return [pid, ...fields.slice(0, 3), fields[19]];
    });
}

/** Lists the processes except for zombies. The list is empty on a system without `/proc` or `ps`. */
function listProcesses(): ProcessInfo[] {
  try {
    return readTable().flatMap(([pid, state, parent, group, ...birth]) => {
      if (!state || /^[ZX]/.test(state)) return [];
      return { pid: Number(pid), parent: Number(parent), group: Number(group), birth: birth.join() };
    });
  } catch {
    return [];
  }
}

let snapshot: ProcessInfo[] | undefined;

/** Hundreds of jobs can be interrupted together, so one turn of the event loop shares a listing. */
function currentProcesses(): ProcessInfo[] {
  if (!snapshot) setImmediate(() => (snapshot = undefined));
  snapshot ??= listProcesses();
  return snapshot;
}

/** Whether a process was started with the variable `NAME=VALUE`. Only Linux tells. */
export function hasVariable(info: ProcessInfo, pair: string): boolean {
  info.environment ??= readProc(info.pid, "environ");
  return info.environment.includes(`${pair}\0`);
}

/** Signals a process, or with a negative number a group. */
export function signalProcess(pid: number, signal: NodeJS.Signals): void {
  try {
    process.kill(pid, signal);
  } catch {
    // It has ended, or has changed its user.
  }
}

/** Some processes and their descendants. One that was found stays a member when its parent ends. */
export class ProcessTree {
  #members = new Map<number, string>();

  constructor(private readonly isRoot: (info: ProcessInfo) => boolean) {}

  /** Returns the pids of the members that are alive. */
  refresh(): number[] {
    const all = currentProcesses();
    const found = new Set(all.filter((it) => this.#members.get(it.pid) === it.birth || this.isRoot(it)));
    for (const { pid } of found) for (const it of all) if (it.parent === pid || it.group === pid) found.add(it);
    this.#members = new Map([...found].map(({ pid, birth }) => [pid, birth]));
    return [...this.#members.keys()];
  }

  /** Signals the members other than this process, and returns their number. */
  signal(signal: NodeJS.Signals): number {
    const pids = this.refresh().filter((pid) => pid !== process.pid);
    for (const pid of pids) signalProcess(pid, signal);
    return pids.length;
  }
}
