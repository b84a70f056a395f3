// Looks after the leases of a process that cannot, because its event loop is blocked or it is being killed.

import { ignore, Semaphore, sleep } from "../async.js";
import { hasCode, messageOf } from "../errors.js";
import { node } from "../platform/node.js";
import { Transport } from "../transport/transport.js";
import { Consumer } from "../worker/consumer.js";
import { RETURN, type Settlement } from "../worker/verdicts.js";
import { log } from "./log.js";
import type { Access, JobReport } from "./protocol.js";

const TIMEOUT_MS = 10_000;
const REQUESTS_MAX = 32;
const POLL_MS = 20;

export class Custody {
  readonly #transport: Transport;
  readonly #requests = new Semaphore(REQUESTS_MAX);

  constructor(public access: Access) {
    const token = access.token === undefined ? undefined : () => this.access.token ?? "";
    const timeouts = { timeoutMs: TIMEOUT_MS, extendsTimeout: true, connectTimeoutMs: 2000 };
    this.#transport = new Transport({ ...access, ...timeouts, token, logger: console }, node);
    this.#transport.log = log;
    this.#transport.trustAddresses();
  }

  /** Extends a lease. Returns false if the job must stop, because it was cancelled or has lost the lease. */
  async extend({ name, lease }: JobReport): Promise<boolean> {
    const request = { action: `extending ${name}`, method: "POST", path: `/leases/${lease}/extend` } as const;
    try {
      await this.#requests.run(() => this.#transport.request(request), undefined);
      return true;
    } catch (error) {
      return !hasCode(error, "stale_lease") || error.problem?.leaseStatus === "acked";
    }
  }

  /**
   * Takes over the consumers of these jobs, calls `kill`, and then settles the jobs and returns all other leases. If the
   * cluster cannot be reached, it still calls `kill`, and the cluster sees a death.
   */
  async settleAfter(kill: () => Promise<void>, verdicts: [JobReport, Settlement][]): Promise<void> {
    const failed = (error: unknown) =>
      log("warning", `cannot settle the jobs of a killed process: ${messageOf(error)}`);
    const consumers = new Map<string, Consumer>();
    const onePerConsumer = new Map(verdicts.map(([job]) => [job.consumer.requestId, job]));
    const takeOver = async ([key, job]: [string, JobReport]) => {
      const consumer = new Consumer(this.#transport, job.queue, this.access.query, { changed: ignore, failed });
      await consumer.takeOver(job.consumer).then(() => consumers.set(key, consumer), failed);
    };
    const timer = setInterval(() => {
      for (const consumer of consumers.values()) consumer.transmit();
    }, POLL_MS);
    await Promise.all([...onePerConsumer].map(takeOver));
    await kill();
    for (const [job, verdict] of verdicts) consumers.get(job.consumer.requestId)?.leases.settleTags(verdict, job.tag);
    await Promise.all([...consumers.values()].map((consumer) => finish(consumer).catch(failed)));
    clearInterval(timer);
  }

  close(): void {
    this.#transport.close();
  }
}

async function finish(consumer: Consumer): Promise<void> {
  const { leases } = consumer;
  for (let waited = 0; !leases.isSettled && waited < TIMEOUT_MS; waited += POLL_MS) await sleep(POLL_MS);
  // The process may have announced the start of jobs that it never started, and detaching would fail those.
  if (leases.isSettled) leases.settleTags(RETURN, 1, Number.MAX_SAFE_INTEGER);
  await consumer.close();
}
