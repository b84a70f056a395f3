// Reports tasks to Sentry. The application passes its SDK, so this package does not depend on one.

import { checkOptions, checkType } from "../arguments.js";
import { invalid } from "../errors.js";
import { Decline, Postpone, Retry } from "../worker/verdicts.js";
import type { TaskRun } from "./hooks.js";
import type { Tasks } from "./tasks.js";

const FLUSH_MS = 2000;

interface Scope {
  setTags(tags: Record<string, string>): unknown;
  setContext(name: string, context: Record<string, unknown>): unknown;
  setTransactionName(name: string): unknown;
}

interface SpanOptions {
  name: string;
  op: string;
  forceTransaction: boolean;
  attributes: Record<string, string | number>;
}

/** The functions of `@sentry/node` that are used. */
interface Sdk {
  withIsolationScope<T>(callback: (scope: Scope) => T): T;
  continueTrace<T>(headers: { sentryTrace: string | undefined; baggage: string | undefined }, callback: () => T): T;
  startSpan<T>(options: SpanOptions, callback: () => T): T;
  getTraceData(): { "sentry-trace"?: string; baggage?: string };
  captureException(error: unknown, hint: { mechanism: { type: string; handled: boolean } }): unknown;
  flush(timeoutMs: number): PromiseLike<unknown>;
}

const FUNCTIONS = [
  "withIsolationScope",
  "continueTrace",
  "startSpan",
  "getTraceData",
  "captureException",
  "flush",
] as const;

export interface SentryOptions {
  /** Whether to report a failure that will be retried. One by {@link Retry} never is. Default: true. */
  reportRetries?: boolean | undefined;
  /** Whether events have the task's arguments, which may be personal data. Default: false. */
  sendArguments?: boolean | undefined;
}

/**
 * Reports failed attempts and timeouts to Sentry. Each attempt has its own scope, and a span that continues the trace
 * of its producer. A worker sends the pending events when it stops. Call this before adding other hooks.
 *
 * @param sentry The SDK, from `import * as Sentry from "@sentry/node"`.
 */
export function instrumentSentry(tasks: Tasks, sentry: Sdk, options: SentryOptions = {}): void {
  checkOptions("instrumentSentry", options, ["reportRetries", "sendArguments"]);
  for (const [name, value] of Object.entries(options)) checkType(name, value, "boolean");
  const missing = FUNCTIONS.find((name) => typeof sentry?.[name] !== "function");
  if (missing) throw invalid(`instrumentSentry needs Sentry's SDK, but its second argument has no function ${missing}`);

  const inNewScope = <T>({ name, job, input }: TaskRun, callback: () => T) =>
    sentry.withIsolationScope((scope) => {
      const { id, queue, attempt, headers } = job;
      scope.setTransactionName(name);
      scope.setTags({ "restante.task": name, "restante.queue": queue });
      scope.setContext("restante", { task: name, queue, job: id, attempt, ...(options.sendArguments && { input }) });
      const sentryTrace = headers["sentry-trace"] ?? fromTraceparent(headers.traceparent);
      return sentry.continueTrace({ sentryTrace, baggage: headers.baggage }, callback);
    });
  const capture = ({ error }: TaskRun) => {
    sentry.captureException(error, { mechanism: { type: "restante", handled: false } });
  };
  /** For each attempt, a function that captures its error with the tags and breadcrumbs that the task has set. */
  const captures = new WeakMap<TaskRun, () => Promise<void>>();

  tasks.beforeEnqueue(({ idempotencyKey }, headers) => {
    const { "sentry-trace": trace, baggage } = sentry.getTraceData();
    if (!trace || headers["sentry-trace"]) return;
    // Sentry's own headers would make a repeated call a different message, which the cluster rejects.
    if (idempotencyKey !== undefined) {
      headers.traceparent ??= toTraceparent(trace);
      return;
    }
    headers["sentry-trace"] = trace;
    if (baggage) headers.baggage = headers.baggage ? `${headers.baggage},${baggage}` : baggage;
  });
  tasks.aroundTask((run, next) =>
    inNewScope(run, () =>
      sentry.startSpan(spanOf(run), () => {
        captures.set(
          run,
          inThisContext(() => capture(run)),
        );
        // The error still decides the job's outcome, but does not mark the span as failed.
        return next().catch((error) => error instanceof Postpone || error instanceof Decline || Promise.reject(error));
      }),
    ),
  );
  tasks.onFailure((run) => {
    if (run.willRetry && (options.reportRetries === false || run.error instanceof Retry)) return;
    return captures.get(run)?.() ?? inNewScope(run, () => capture(run));
  });
  tasks.onProcessStop(() => sentry.flush(FLUSH_MS));
}

/** Returns a function that runs `callback` once, in the asynchronous context of this call, which a promise preserves. */
function inThisContext(callback: () => void): () => Promise<void> {
  let trigger: () => void;
  const done = new Promise<void>((resolve) => (trigger = resolve)).then(callback);
  return () => {
    trigger();
    return done;
  };
}

function toTraceparent(sentryTrace: string): string {
  const [trace, span, sampled = "0"] = sentryTrace.split("-");
  return `00-${trace}-${span}-0${sampled}`;
}

function fromTraceparent(traceparent = ""): string | undefined {
  const [, trace, span, flags] = traceparent.split("-");
  return flags && `${trace}-${span}-${Number.parseInt(flags, 16) & 1}`;
}

function spanOf({ name, job }: TaskRun): SpanOptions {
  const attributes = {
    "messaging.system": "restante",
    "messaging.destination.name": job.queue,
    "messaging.message.id": String(job.id),
    "messaging.message.retry.count": job.attempt - 1,
  };
  return { name, op: "queue.process", forceTransaction: true, attributes };
}
