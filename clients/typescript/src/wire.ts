// The types of the HTTP API, and the conversion between its snake_case and this package's camelCase.

import type { components } from "./generated/openapi.js";

/** The schemas of the OpenAPI document, by name. */
export type Wire = components["schemas"];

type CamelKey<K> = K extends `${infer Head}_${infer Tail}` ? `${Head}${Capitalize<CamelKey<Tail>>}` : K;

/** `T` with camelCase keys. Instants remain strings in RFC 3339. */
export type Camel<T> = T extends (infer Item)[]
  ? Camel<Item>[]
  : T extends object
    ? { [K in keyof T as CamelKey<K>]: Camel<T[K]> }
    : T;

/** The fields whose keys are the application's own. */
const VERBATIM = new Set(["headers", "payload_json", "result_json", "when_full"]);

function rename(value: unknown, convert: (key: string) => string): unknown {
  if (Array.isArray(value)) return value.map((item) => rename(item, convert));
  if (typeof value !== "object" || value === null || value instanceof Date) return value;
  return Object.fromEntries(
    Object.entries(value).map(([key, item]) => [convert(key), VERBATIM.has(key) ? item : rename(item, convert)]),
  );
}

export function camel<T>(value: T): Camel<T> {
  return rename(value, (key) => key.replace(/_(.)/g, (_, letter) => letter.toUpperCase())) as Camel<T>;
}

export function snake(value: object): object {
  return rename(value, (key) => key.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`)) as object;
}
