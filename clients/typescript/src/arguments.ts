// Checks of arguments, for callers that the compiler does not check.

import { invalid } from "./errors.js";

/** Options of every call that contacts the cluster. */
export interface CallOptions {
  /** Stops waiting. The call then throws the signal's reason, and may have taken effect. */
  signal?: AbortSignal | undefined;
}

/** The longest delay that `setTimeout` supports, in milliseconds. */
export const TIMER_MS_MAX = 2 ** 31 - 1;

export function show(value: unknown): string {
  if (typeof value === "string") return JSON.stringify(value);
  if (typeof value === "function") return "a function";
  if (typeof value !== "object" || value === null) return String(value);
  return Array.isArray(value) ? "an array" : `an instance of ${value.constructor?.name ?? "Object"}`;
}

/** Rejects unknown options, because a misspelled one would otherwise be ignored. */
export function checkOptions(what: string, options: object, known: readonly string[]): void {
  if (typeof options !== "object" || options === null) {
    throw invalid(`the options of ${what} must be an object, but are ${show(options)}`);
  }
  for (const name of Object.keys(options)) {
    if (!known.includes(name)) throw invalid(`${what} has no option "${name}"; use one of ${known.join(", ")}`);
  }
}

export function checkInteger(what: string, value: number | undefined, min = 0, max = Number.MAX_SAFE_INTEGER): void {
  if (value !== undefined && !(Number.isInteger(value) && value >= min && value <= max)) {
    const range = max === Number.MAX_SAFE_INTEGER ? `of at least ${min}` : `from ${min} to ${max}`;
    throw invalid(`${what} must be an integer ${range}, but is ${show(value)}`);
  }
}

export function checkType(what: string, value: unknown, type: "boolean" | "function" | "string"): void {
  if (value !== undefined && typeof value !== type) throw invalid(`${what} must be a ${type}, but is ${show(value)}`);
}

export function checkOneOf(what: string, value: string | undefined, known: readonly string[]): void {
  if (value !== undefined && !known.includes(value))
    throw invalid(`${what} must be one of ${known.map(show).join(", ")}, but is ${show(value)}`);
}

/** Returns a duration in whole milliseconds, rounded up. */
export function milliseconds(what: string, value: number | undefined): number | undefined {
  if (value === undefined) return undefined;
  if (typeof value === "number" && value >= 0 && value <= Number.MAX_SAFE_INTEGER) return Math.ceil(value);
  throw invalid(`${what} must be a number of milliseconds, but is ${show(value)}`);
}

export function instant(what: string, value: Date | undefined): string | undefined {
  if (value === undefined) return undefined;
  if (value instanceof Date && !Number.isNaN(value.getTime())) return value.toISOString();
  throw invalid(`${what} must be a valid Date, but is ${show(value)}`);
}

export function checkName(kind: string, name: string): string {
  if (typeof name === "string" && /^[^\p{Cc}\p{Cs}]+$/u.test(name)) return name;
  throw invalid(`the name of a ${kind} must be a non-empty string without control characters, but is ${show(name)}`);
}

/** Encodes a name for a path. */
export function segment(kind: string, name: string): string {
  if (name === "." || name === "..") throw invalid(`the ${kind} ${show(name)} cannot be named in a URL; rename it`);
  return encodeURIComponent(checkName(kind, name));
}
