// Turns a flow into jobs. This module does no I/O, so a mistake in a flow is found before any job is sent.

import { show } from "../arguments.js";
import { invalid } from "../errors.js";
import type { BatchMessage } from "../jobs/relations.js";
import type { Declaration } from "../transport/declared-queues.js";
import type { AnyFlow, Stage, Step } from "./flow.js";

/** A step, or the barrier of a group that no step follows. */
export interface PlannedJob {
  queue: string;
  /** It has no relations yet. */
  message: BatchMessage;
  isBarrier: boolean;
  /** Whether its value may come from a flow that still runs after its ack. */
  continues: boolean;
  /** The last job of each member of the group that it waits for. */
  members: PlannedJob[] | undefined;
  /** The job of its chain that precedes it and its members. */
  previous: PlannedJob | undefined;
}

export class Plan {
  readonly declarations = new Map<string, Declaration>();
  readonly checks: Promise<unknown>[] = [];
  readonly last: PlannedJob;
  #jobs = 0;

  constructor(
    flow: AnyFlow,
    private readonly idempotencyKey: string | undefined,
  ) {
    this.last = this.#chain(flow, undefined, firstQueue(flow.stages) ?? "default");
  }

  /**
   * Plans a chain, and returns its last job.
   *
   * @param after The job before the group that it is a member of.
   * @param nextQueue The queue of the step after it. A barrier goes there, so that the worker may read its results.
   */
  #chain({ stages }: AnyFlow, after: PlannedJob | undefined, nextQueue: string): PlannedJob {
    let previous: PlannedJob | undefined;
    for (let at = 0; at < stages.length; at++) {
      const stage = stages[at] as Stage;
      const next = stages[at + 1];
      const before = previous ?? after;
      if (!Array.isArray(stage)) {
        if (stage.binding && !before) {
          throw invalid(
            `no step precedes task ${show(stage.task)} to supply its argument ${show(stage.binding.into)}; use call() with all arguments`,
          );
        }
        previous = this.#job(stage, stage.queue, undefined, previous, before);
        continue;
      }
      const queue = firstQueue(stages.slice(at + 1)) ?? nextQueue;
      const callback = Array.isArray(next) ? undefined : next;
      if (callback) at++;
      previous = this.#job(
        callback,
        queue,
        stage.map((member) => this.#chain(member, before, queue)),
        previous,
        before,
      );
    }
    return previous as PlannedJob;
  }

  #job(
    step: Step | undefined,
    queue: string,
    members: PlannedJob[] | undefined,
    previous: PlannedJob | undefined,
    before: PlannedJob | undefined,
  ): PlannedJob {
    const key = this.idempotencyKey === undefined ? undefined : `${this.idempotencyKey}/${this.#jobs++}`;
    const message: BatchMessage = step?.encode(key) ?? { to: { queue }, payload: "" };
    message.idempotency_key = key;
    if (step) this.declarations.set(queue, step.declaration);
    if (step?.checked) this.checks.push(step.checked);
    const follow = (members?.length ? members : [before]).some((job) => job?.continues);
    if (step && (step.binding || follow)) {
      const source = step.binding
        ? { input: members ? "results" : "result", ...step.binding, follow: follow || undefined }
        : { input: "none" };
      message.payload = `[${message.payload},${JSON.stringify(source)}]`;
    }
    return { queue, message, isBarrier: !step, continues: step ? step.returnsFlow : follow, members, previous };
  }
}

function firstQueue(stages: readonly Stage[]): string | undefined {
  for (const stage of stages) {
    if (!Array.isArray(stage)) return stage.queue;
    for (const member of stage) {
      const queue = firstQueue(member.stages);
      if (queue !== undefined) return queue;
    }
  }
  return undefined;
}
