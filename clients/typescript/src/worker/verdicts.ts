// How the end of a handler settles its job.

import { milliseconds } from "../arguments.js";
import { invalid, messageOf } from "../errors.js";
import { asBytes, toBase64, toJson, truncate, utf8Length } from "../payload.js";
import type { Wire } from "../wire.js";

const RESULT_BYTES_MAX = 256 << 10;
const REASON_BYTES_MAX = 8 << 10;

/** A handler throws this to have its job delivered again after a delay, without spending an attempt. */
export class Postpone extends Error {
  override name = "Postpone";
  readonly delayMs: number;

  constructor(delayMs: number) {
    super(`postponed by ${delayMs} ms`);
    this.delayMs = milliseconds("the delay of Postpone", delayMs ?? Number.NaN) as number;
  }
}

/** A handler throws this to fail an attempt like any other error, but with a delay that replaces the backoff. */
export class Retry extends Error {
  override name = "Retry";
  readonly delayMs: number | undefined;

  constructor(reason: string, options: { delayMs?: number; cause?: unknown } = {}) {
    super(reason, options);
    this.delayMs = milliseconds("delayMs", options.delayMs);
  }
}

/** A handler throws this to move its job to the dead-letter queue now, with the message as the reason. */
export class DeadLetter extends Error {
  override name = "DeadLetter";
}

/** What to do with a lease. */
export type Settlement = Omit<Wire["SettlementRequest"], "from" | "to">;

// Consecutive leases with the identical settlement share a range.
export const ACK: Settlement = { action: "ack" };
export const RELEASE: Settlement = { action: "release" };
export const RETURN: Settlement = { action: "return" };

export function retry(reason: string): Settlement {
  return { action: "retry", reason: truncate(reason, REASON_BYTES_MAX) };
}

export function checkResultSize(what: string, result: string | Uint8Array): void {
  // A character has at most three bytes of UTF-8.
  if (result.length * 3 <= RESULT_BYTES_MAX) return;
  const size = typeof result === "string" ? utf8Length(result) : result.length;
  if (size > RESULT_BYTES_MAX) throw invalid(`${what} has ${size} bytes; the limit is ${RESULT_BYTES_MAX}`);
}

/** The settlement for a handler that has returned `result`. */
export function completion(result: unknown): Settlement {
  if (result === undefined || result === null) return ACK;
  const bytes = asBytes(result);
  const text = bytes ? "" : typeof result === "string" ? result : toJson("the job's result", result);
  checkResultSize("the job's result", bytes ?? text);
  if (bytes) return { action: "ack", result_base64: toBase64(bytes) };
  // A server rejects a frame with a lone surrogate.
  return { action: "ack", result: text.replace(/\p{Cs}/gu, "\ufffd") };
}

/** The settlement for a handler that has thrown `error`. */
export function failure(error: unknown): Settlement {
  if (error instanceof Postpone) return error.delayMs > 0 ? { action: "postpone", delay_ms: error.delayMs } : RELEASE;
  if (error instanceof DeadLetter) return { ...retry(error.message), action: "dead_letter" };
  if (error instanceof Retry) return { ...retry(error.message), delay_ms: error.delayMs };
  return retry(describe(error));
}

function describe(error: unknown): string {
  try {
    if (!(error instanceof Error)) return typeof error === "object" ? JSON.stringify(error) : String(error);
    // Only in V8 does the stack begin with the message.
    const text = error.stack?.includes(error.message) ? error.stack : `${error}\n${error.stack ?? ""}`;
    return error.cause === undefined ? text : `${text}\ncaused by: ${messageOf(error.cause)}`;
  } catch {
    return "the handler threw a value that cannot be written as text";
  }
}
