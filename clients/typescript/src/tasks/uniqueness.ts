// The keys of unique and debounced tasks, which are the same in every language.

import { show } from "../arguments.js";
import { invalid } from "../errors.js";
import {
  checkDebounce,
  checkKey,
  checkUnique,
  type Debounce,
  type RelationOptions,
  type Unique,
} from "../jobs/relations.js";
import { scoped } from "./keys.js";

interface Keyed<Input> {
  /** Which jobs of the task count as the same. Default: those with equal arguments. */
  key?: string | ((input: Input) => string) | undefined;
}

/** Options of a task, or of one `enqueue`, which inherits the fields that it omits. Schedules do not use them. */
export interface UniquenessOptions<Input = never> {
  /** Merges a job into the one with the same key that has not started or, with `until: "ended"`, has not ended. */
  unique?: boolean | (Omit<Unique, "key"> & Keyed<Input>) | undefined;
  /** Delays a job by `delayMs`, and replaces the one with the same key that has not started. */
  debounce?: false | (Partial<Omit<Debounce, "key">> & Keyed<Input>) | undefined;
}

export const UNIQUENESS_OPTIONS = ["unique", "debounce"];

export function checkUniqueness(task: string, { unique, debounce }: UniquenessOptions): void {
  const what = `task ${show(task)}`;
  if (unique && debounce) throw invalid(`${what} cannot have both unique and debounce`);
  if (unique !== undefined && typeof unique !== "boolean") checkUnique(`unique of ${what}`, unique);
  if (debounce !== undefined && debounce !== false) checkDebounce(`debounce of ${what}`, debounce);
  const { key } = (unique || debounce || {}) as Keyed<never>;
  if (key !== undefined && typeof key !== "function") checkKey(what, key);
}

/** Combines the options of a task with those of one call into the options of a send. */
export function resolveUniqueness(
  task: string,
  own: UniquenessOptions,
  call: UniquenessOptions,
  input: unknown,
  payload: string,
  scope: string | undefined,
): Pick<RelationOptions, "unique" | "debounce"> {
  const unique = inherit(call.debounce ? undefined : own.unique, call.unique);
  const debounce = inherit(call.unique ? undefined : own.debounce, call.debounce);
  checkUniqueness(task, { unique, debounce });
  const withKey = (options: Keyed<never>) => {
    const { key = sortedJson(JSON.parse(payload)) } = options;
    const text = checkKey(`task ${show(task)}`, typeof key === "function" ? key(input as never) : key);
    return { ...options, key: scoped(scope, `${task}\n${text}`) };
  };
  return {
    unique: unique ? withKey(unique === true ? {} : unique) : undefined,
    debounce: debounce ? (withKey(debounce) as Debounce) : undefined,
  };
}

function inherit<T>(own: T, call: T): T {
  if (call === undefined || (call === true && own)) return own;
  return call && typeof call === "object" && typeof own === "object" ? { ...own, ...call } : call;
}

/** Writes JSON by RFC 8785. A sorted object would not do, because it lists integer keys first. */
function sortedJson(value: unknown): string {
  if (typeof value !== "object" || value === null) return JSON.stringify(value);
  if (Array.isArray(value)) return `[${value.map(sortedJson).join()}]`;
  const entries = Object.entries(value).sort(([a], [b]) => (a < b ? -1 : 1));
  return `{${entries.map(([key, item]) => `${JSON.stringify(key)}:${sortedJson(item)}`).join()}}`;
}
