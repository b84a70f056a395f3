// Chains, groups and chords as values, and the types that link their steps.

import { show } from "../arguments.js";
import { invalid } from "../errors.js";
import { type BatchMessage, EXPECTS_MAX } from "../jobs/relations.js";
import type { Declaration } from "../transport/declared-queues.js";

/** The argument in which a step takes the result of what precedes it. */
export interface Binding {
  into: string;
  /** The argument is an async iterable in place of an array. */
  paged?: boolean | undefined;
}

/** One call of a task. */
export interface Step {
  task: string;
  queue: string;
  declaration: Declaration;
  binding: Binding | undefined;
  returnsFlow: boolean;
  /** Rejects if an asynchronous schema does not accept the arguments. */
  checked: Promise<unknown> | undefined;
  /** Runs the enqueue hooks, and returns a new message. */
  encode(idempotencyKey: string | undefined): BatchMessage;
}

/** A step, or the members of a group. */
export type Stage = Step | AnyFlow[];

/**
 * Jobs that take an `Input` from what precedes them, and yield an `Output`. With an `Input` of `unknown` they need none.
 * A flow is only a description, which `Tasks.enqueue` can send any number of times.
 */
export class Flow<Input = unknown, Output = unknown> {
  /** It exists only for the compiler. */
  declare readonly "~types": (input: Input) => Output;
  /** @internal What runs one after another. */
  readonly stages: readonly Stage[];

  /** @internal */
  constructor(stages: readonly Stage[]) {
    this.stages = stages;
  }
}

export type AnyFlow = Flow<never, unknown>;
/** For a union of flows, it is what fits all of them. */
type InputOf<F> = [F] extends [Flow<infer Input, unknown>] ? Input : never;
type OutputOf<F> = F extends Flow<never, infer Output> ? Output : never;
type MemberOf<Members> = Members extends Iterable<infer Member> ? Member : never;
type Outputs<Members> = Members extends readonly unknown[]
  ? { -readonly [K in keyof Members]: OutputOf<Members[K]> }
  : OutputOf<MemberOf<Members>>[];

/** What each of `Steps` must be to take the output of the one before it. */
type Linked<Before, Steps extends unknown[]> = Steps extends []
  ? []
  : Steps extends [infer First, ...infer Rest]
    ? [Flow<Before, unknown>, ...Linked<OutputOf<First>, Rest>]
    : Steps extends [...infer Rest, unknown]
      ? [...Linked<Before, Rest>, Flow<Final<Before, Rest>, unknown>]
      : Flow<Final<Before, Steps>, unknown>[];
/** The output of the last of `Steps`, or `Before` if there may be none. */
type Final<Before, Steps extends unknown[]> = Steps extends [...unknown[], infer Last]
  ? OutputOf<Last>
  : Before | OutputOf<Steps[number]>;

export function checkFlow(what: string, flow: unknown): AnyFlow {
  if (flow instanceof Flow) return flow;
  throw invalid(`${what} must be a flow, such as task.call(input) or group([...]), but is ${show(flow)}`);
}

/**
 * Runs steps one after another. Its result is that of the last.
 *
 * ```ts
 * chain(download.call({ url }), resize.receive("path", { width: 640 }));
 * ```
 */
export function chain<Input, Output, Rest extends AnyFlow[]>(
  first: Flow<Input, Output>,
  ...rest: Rest & NoInfer<Linked<Output, Rest>>
): Flow<Input, Final<Output, Rest>>;
export function chain(first: AnyFlow, ...rest: AnyFlow[]): AnyFlow {
  return new Flow([first, ...rest].flatMap((step) => checkFlow("a step of a chain", step).stages));
}

/** Runs members side by side. Each can take the result of the step before. Its result is theirs, in their order. */
export function group<const Members extends Iterable<AnyFlow>>(
  members: Members,
): Flow<InputOf<MemberOf<Members>>, Outputs<Members>> {
  if (typeof members?.[Symbol.iterator] !== "function")
    throw invalid(`the members of a group must be an array or another iterable, but are ${show(members)}`);
  const flows = Array.from(members, (member) => checkFlow("a member of a group", member));
  // The job that waits for them may also expect a barrier.
  if (flows.length >= EXPECTS_MAX)
    throw invalid(`a group must have fewer than ${EXPECTS_MAX} members, but has ${flows.length}`);
  return new Flow([flows]);
}

/**
 * Runs members side by side, and then a callback that can take their results. It equals `chain(group(members), callback)`.
 *
 * ```ts
 * chord(pages.map((page) => count.call({ page })), sum.receive("numbers"));
 * ```
 */
export function chord<const Members extends Iterable<AnyFlow>, Output>(
  members: Members,
  callback: Flow<NoInfer<Outputs<Members>>, Output>,
): Flow<InputOf<MemberOf<Members>>, Output> {
  return new Flow([...group(members).stages, ...checkFlow("the callback of a chord", callback).stages]);
}
