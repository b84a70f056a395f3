// The interface between a worker and the code that `restante-worker` runs in the worker's process.

import type { Query, Transport } from "../transport/transport.js";
import type { Run } from "./job.js";
import type { Settlement } from "./verdicts.js";

/** What a worker tells its supervisor. */
export interface Supervision {
  /** The worker has run its start hooks. Resolves when it may attach. */
  prepared(): Promise<void>;
  /** The worker consumes all of its queues. */
  attached(): void;
  /** The handler is about to be called. */
  started(run: Run): void;
  /** The job has a new timeout, or is being interrupted. */
  changed(run: Run): void;
  ended(run: Run, settlement: Settlement): void;
  /** The worker starts no more jobs. */
  retiring(): void;
  isAlive(): boolean;
}

/** What a supervisor may do with a worker, beyond its public methods. */
export interface Controls {
  transport: Transport;
  /** The parameters with which the worker's consumers attach. */
  query: Query;
  queues: string[];
  /** The names of its tasks, if it has any. */
  tasks: string[];
  isAttached(): boolean;
  /** The tokens of the leases whose settlement the cluster has not confirmed. */
  unconfirmed(): string[];
  /** Starts no more jobs, and lets the running ones take as long as they need. */
  retire(): void;
  /** Stops, and interrupts the running jobs now. */
  interrupt(): void;
  /** Leaves this many slots to the jobs of the processes that this one replaces. */
  leaveSlots(count: number): void;
}
