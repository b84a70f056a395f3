// The build of a worker: a hash of what decides which jobs it can run.

import type { Implementation } from "./runner.js";
import type { Schema } from "./schema.js";

/**
 * Returns `undefined` if a schema cannot be described and there is no release. Each worker is then a build of its own,
 * which costs a few declines. Equal builds for different code would keep jobs from a worker that can run them.
 */
export function buildOf(tasks: Map<string, Implementation>, release: string | undefined): string | undefined {
  const parts: unknown[] = [release];
  for (const [name, task] of [...tasks].sort(([a], [b]) => (a < b ? -1 : 1))) {
    const schema = task.input && describe(task.input);
    if (task.input && !schema && release === undefined) return undefined;
    parts.push(name, task.ownQueueOnly && task.queue, String(task.handler), schema);
  }
  return hash(JSON.stringify(parts));
}

/** Describes a schema by its Standard JSON Schema, and by its own properties, which have the source of refinements. */
function describe(schema: Schema): string | undefined {
  const { jsonSchema } = schema["~standard"] as { jsonSchema?: { input(options: object): unknown } };
  const seen = new Set<unknown>();
  const replace = (_: string, value: unknown) => {
    if (value instanceof RegExp || typeof value === "function" || typeof value === "bigint") return String(value);
    if (typeof value !== "object") return value;
    return seen.has(value) ? null : seen.add(value) && value;
  };
  try {
    const options = { target: "draft-2020-12", libraryOptions: { unrepresentable: "any" } };
    return jsonSchema && JSON.stringify([jsonSchema.input(options), schema], replace);
  } catch {
    return undefined;
  }
}

/** 64-bit FNV-1a over UTF-16 code units. The hashes of Web Crypto are asynchronous, and missing on plain HTTP pages. */
export function hash(text: string): string {
  let state = 0xcbf29ce484222325n;
  for (let index = 0; index < text.length; index++) {
    state = BigInt.asUintN(64, (state ^ BigInt(text.charCodeAt(index))) * 0x100000001b3n);
  }
  return state.toString(16);
}
