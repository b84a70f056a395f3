// What the supervisor and its processes tell each other.

import { hasVariable, ProcessTree } from "../platform/process-tree.js";
import type { Query } from "../transport/transport.js";
import type { ConsumerIdentity } from "../worker/consumer.js";
import type { Settlement } from "../worker/verdicts.js";

/** Carries a {@link Report} per line. Writes are synchronous, so a report arrives even if the event loop then blocks. */
export const REPORT_FD = 3;
/** Carries, from the watchdog thread, the serial of the job whose code ran last, or 0. */
export const WATCHDOG_FD = 4;
/** How often the event loop and the watchdog each report, in milliseconds. */
export const BEAT_MS = 250;
/** How long a process may take for its last acks, its stop hooks and its exit handlers, in milliseconds. */
export const EXIT_MS = 15_000;
/** The environment variable that marks a process and its descendants. */
export const MARKER = "RESTANTE_WORKER_PROCESS";
/** The signals that ask a worker to stop. */
export const STOP_SIGNALS = ["SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT"] as const;

/** A job that has started, with all that is needed to settle it after its process is gone. */
export interface JobReport {
  serial: number;
  name: string;
  queue: string;
  consumer: ConsumerIdentity;
  tag: number;
  lease: string;
  leaseMs: number;
  startsOnce: boolean;
  /** The time until it must stop, in milliseconds. It is not positive once the job is interrupted. */
  stopsInMs: number | undefined;
  timeoutMs: number | undefined;
  /** The settlement for a failed attempt, without its reason. */
  failure: Settlement;
  /** Why it was interrupted, and its settlement if that is already decided. */
  interruption: string | undefined;
  outcome: Settlement | undefined;
}

/** How the application's client reaches the cluster. The supervisor does not import the application. */
export interface Access {
  servers: string[];
  namespace: string | undefined;
  token: string | undefined;
  tls: Record<string, string | undefined>;
  query: Query;
}

export type Report =
  | { type: "access"; access: Access }
  | { type: "prepared"; tasks: string[] }
  | { type: "ready"; queues: string[] }
  | { type: "retiring" }
  | { type: "job"; job: JobReport }
  | { type: "ended"; serial: number; settlement: Settlement }
  | { type: "beat"; isReady: boolean; memory: number; unconfirmed: string[] }
  /** The process has run its exit handlers, has hung jobs, and waits to be killed. */
  | { type: "abandoned" };

export type Order =
  /** Take jobs, but leave `taken` slots to the previous processes. It is repeated when that number changes. */
  { type: "work"; taken: number } | { type: "retire" | "stop" | "interrupt" };

/** The process `pid` with all that it has started. On Linux, the marker also finds daemons that have left its group. */
export function familyOf(pid: number | undefined, marker: string | undefined): ProcessTree {
  return new ProcessTree((it) => it.group === pid || hasVariable(it, `${MARKER}=${marker}`));
}
