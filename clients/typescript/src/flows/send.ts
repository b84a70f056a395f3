// Sends a flow from its end, so that no job can end before its dependents exist, and no queue needs to keep results.
//
// The members of a group must name the step before them, so that step is sent first. It expects one more dependency,
// an empty barrier, which *releases* it after the members have been sent.

import { type CallOptions, checkInteger, checkOneOf, checkOptions, show } from "../arguments.js";
import { abortable, ignore } from "../async.js";
import { FlowIncompleteError, hasCode, invalid } from "../errors.js";
import type { Context } from "../handle.js";
import { type BatchMessage, FAILURE_POLICIES, type FailurePolicy, type JobRef } from "../jobs/relations.js";
import type { Producer } from "../producer.js";
import type { Declaration } from "../transport/declared-queues.js";
import { checkFlow, type Flow } from "./flow.js";
import { FlowHandle } from "./handle.js";
import { Plan, type PlannedJob } from "./plan.js";

export interface FlowOptions extends CallOptions {
  /** What each step does when one before it fails. Default: `wait`, so that retrying that job continues the flow. */
  onFailure?: FailurePolicy | undefined;
  /** A flow that is sent only in part fails when one of its jobs has waited this long for the rest. Default: five minutes. */
  expectTimeoutMs?: number | undefined;
  /** Up to 230 printable ASCII characters. For 24 hours, sending the flow again stores only the jobs that are missing. */
  idempotencyKey?: string | undefined;
}

export async function sendFlow<Result>(
  { transport, producer }: Context,
  flow: Flow<unknown, Result>,
  options: FlowOptions,
  declarationOf: (queue: string) => Declaration,
): Promise<FlowHandle<Result>> {
  checkOptions("a flow", options, ["onFailure", "expectTimeoutMs", "idempotencyKey", "signal"]);
  const { idempotencyKey, signal } = options;
  checkOneOf("onFailure", options.onFailure, FAILURE_POLICIES);
  checkInteger("expectTimeoutMs", options.expectTimeoutMs, 1);
  if (idempotencyKey !== undefined && !(typeof idempotencyKey === "string" && /^[ -~]{1,230}$/.test(idempotencyKey))) {
    throw invalid(
      `the idempotencyKey of a flow must be 1 to 230 printable ASCII characters, but is ${show(idempotencyKey)}`,
    );
  }
  const plan = new Plan(checkFlow("the first argument of enqueue", flow), idempotencyKey);
  const declarations = plan.declarations.size > 0 ? [...plan.declarations.values()] : [declarationOf(plan.last.queue)];
  const sender = new Sender(producer, options);
  const ready = Promise.all(plan.checks).then(() => Promise.all(declarations.map((it) => it.ensure())));
  const sending = abortable(ready, signal).then(() => sender.send(plan.last, undefined, undefined));
  // Closing the client must wait for the jobs that wait for the id of another.
  const settled = () => sending.catch(ignore);
  transport.resources.add(settled);
  const last = await sending.finally(() => transport.resources.delete(settled));
  const handle = last && new FlowHandle<Result>(transport, last);
  if (handle && !sender.failure) return handle;
  signal?.throwIfAborted();
  const error = sender.failure?.error;
  if (hasCode(error, "no_such_queue")) for (const declaration of declarations) declaration.forget();
  throw handle ? new FlowIncompleteError(handle, error) : error;
}

/** Its methods do not throw. They return no job if none was stored. */
class Sender {
  /** The first error, after which nothing more is sent. */
  failure: { error: unknown } | undefined;

  constructor(
    private readonly producer: Producer,
    private readonly options: FlowOptions,
  ) {}

  /**
   * Sends a job and all that it waits for.
   *
   * @param after The job that the start of its chain depends on.
   * @param isHeld Whether the caller will release it.
   */
  send(
    job: PlannedJob,
    after: JobRef | undefined,
    awaitedBy: JobRef | undefined,
    isHeld = false,
  ): Promise<JobRef | undefined> {
    const { members, previous } = job;
    job.message.awaited_by = awaitedBy;
    if (members?.length === 0) return this.#sendEmptyJoin(job, after, isHeld);
    if (members) return this.#sendJoin(job, members, after, isHeld);
    if (!previous)
      return after || isHeld ? this.#storeWaiting(job, Number(isHeld), after) : this.#store(job.queue, job.message);
    return this.#storeWaiting(job, 1 + Number(isHeld)).then(async (sent) => {
      if (sent) await this.send(previous, after, sent);
      return sent;
    });
  }

  async #sendJoin(job: PlannedJob, members: PlannedJob[], after: JobRef | undefined, isHeld: boolean) {
    // A repeated flow may fill a gap among its members, so its join is held until their order is checked.
    const holdsItself = !isHeld && this.options.idempotencyKey !== undefined;
    const join = await this.#storeWaiting(job, members.length + Number(isHeld || holdsItself));
    if (!join) return undefined;
    await this.#follow(job, after, (before) => this.#sendMembers(members, before, join));
    if (holdsItself) await this.#release(job, join);
    return join;
  }

  /** Without members, the job itself depends on the step before. */
  async #sendEmptyJoin(job: PlannedJob, after: JobRef | undefined, isHeld: boolean) {
    // A barrier without any dependency would be taken for a release.
    const holdsItself = !isHeld && job.isBarrier;
    const join = await this.#follow(job, after, (before) =>
      this.#storeWaiting(job, Number(isHeld || holdsItself), before),
    );
    if (join && holdsItself) await this.#release(job, join);
    return join;
  }

  /** Sends the step before a group, and holds it while `sendDependents` runs. */
  async #follow<T>(
    { previous }: PlannedJob,
    after: JobRef | undefined,
    sendDependents: (before: JobRef | undefined) => Promise<T>,
  ): Promise<T | undefined> {
    if (!previous) return sendDependents(after);
    const before = await this.send(previous, after, undefined, true);
    if (!before) return undefined;
    const result = await sendDependents(before);
    await this.#release(previous, before);
    return result;
  }

  async #sendMembers(members: PlannedJob[], after: JobRef | undefined, join: JobRef): Promise<void> {
    const sends = [];
    for (const member of members) {
      if (!this.producer.hasRoom()) await this.producer.ready(this.options).catch(this.#fail);
      if (this.failure) break;
      sends.push(this.send(member, after, join));
      // Positions follow the order of the sends, and only such a member is not passed to the producer at once.
      if (member.members?.length === 0 && member.previous) await sends.at(-1);
    }
    const ids = (await Promise.all(sends)).flatMap((job) => job?.id ?? []);
    if (ids.some((id, index) => id < (ids[index - 1] ?? 0))) {
      this.#fail(
        invalid(
          "an earlier attempt left a gap in a group, whose results would now be out of order; use a new idempotencyKey",
        ),
      );
    }
  }

  #release({ queue, message }: PlannedJob, held: JobRef) {
    const idempotency_key = message.idempotency_key && `${message.idempotency_key}/release`;
    return this.#store(queue, {
      to: { queue },
      payload: "",
      wait: { is_barrier: true },
      awaited_by: held,
      idempotency_key,
    });
  }

  #storeWaiting({ queue, message, isBarrier }: PlannedJob, expects: number, after?: JobRef) {
    const { onFailure: on_failure, expectTimeoutMs: timeout_ms } = this.options;
    message.wait = { depends_on: after && [after], expects, timeout_ms, on_failure, is_barrier: isBarrier };
    return this.#store(queue, message);
  }

  #store(queue: string, message: BatchMessage): Promise<JobRef | undefined> {
    if (this.failure) return Promise.resolve(undefined);
    return this.producer.sendEncoded(message, this.options.signal).then(({ id }) => ({ queue, id }), this.#fail);
  }

  readonly #fail = (error: unknown): undefined => {
    // A dependent that has already failed or been cancelled expects no more. The flow's handle reports that.
    if (!hasCode(error, "not_expecting")) this.failure ??= { error };
  };
}
