// A worker with several slots, whose task hangs for one customer until it is told to stop.
import { setTimeout as sleep } from "node:timers/promises";
import { call } from "./support.mjs";

const LEASE_MS = 3_600_000;
const HEARTBEAT_MS = 1000;

export class Worker {
  /** The payloads of the jobs that it has acked. */
  done = [];
  #isRunning = true;
  #slots;

  /** Set `hangsFor` to null to deploy the fix. */
  constructor(queue, { slots, hangsFor }) {
    this.hangsFor = hangsFor;
    this.#slots = Array.from({ length: slots }, () => this.#work(queue));
  }

  async #work(queue) {
    const request = { name: "renderer", host: "worker-1", pid: 4711, lease_ms: LEASE_MS };
    while (this.#isRunning) {
      const [job] = (await call("POST", `queues/${queue}/receive?wait=2`, request)).body.messages;
      if (job?.group === this.hangsFor) await this.#hang(job);
      else if (job && (await call("POST", `leases/${job.lease}/ack`)).status === 200) this.done.push(job.payload);
    }
  }

  /** Extends the lease until the cluster refuses, and then confirms the stop. */
  async #hang({ lease }) {
    while (this.#isRunning && (await call("POST", `leases/${lease}/extend`, { lease_ms: LEASE_MS })).status === 200) await sleep(HEARTBEAT_MS);
    await call("POST", `leases/${lease}/nack`, { action: "release" });
  }

  async stop() {
    this.#isRunning = false;
    await Promise.all(this.#slots);
  }
}
