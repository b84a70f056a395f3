// Payloads and results as the HTTP API carries them: as text, or else in base64.

import { show } from "./arguments.js";
import { invalid, messageOf } from "./errors.js";

/** A string is sent as UTF-8, bytes as they are, and anything else as JSON. */
export type Payload = string | Uint8Array | ArrayBuffer | number | boolean | object | null;

let encoder: TextEncoder;
let decoder: TextDecoder;
let strictDecoder: TextDecoder;

/** Sets the implementation of UTF-8, for a platform on which it may not be global. */
export function provideCodecs({ TextEncoder, TextDecoder }: Pick<typeof globalThis, "TextEncoder" | "TextDecoder">) {
  encoder = new TextEncoder();
  decoder = new TextDecoder();
  strictDecoder = new TextDecoder("utf-8", { fatal: true });
}

if (typeof TextEncoder === "function" && typeof TextDecoder === "function") provideCodecs(globalThis);

/** Throws unless `bytes` are UTF-8. */
export function checkUtf8(bytes: Uint8Array): void {
  strictDecoder.decode(bytes);
}

export function toJson(what: string, value: unknown): string {
  let text: string | undefined;
  try {
    text = JSON.stringify(value);
  } catch (error) {
    throw invalid(`${what} cannot be written as JSON: ${messageOf(error)}`, error);
  }
  if (text === undefined) throw invalid(`${what} cannot be written as JSON: it is ${show(value)}`);
  return text;
}

/** Like `toJson`, but rejects a promise, a `Map`, a `Blob` and the like, whose content JSON would silently drop. */
export function payloadToJson(what: string, value: unknown): string {
  const text = toJson(what, value);
  if (text !== "{}" || !(Symbol.toStringTag in (value as object))) return text;
  throw invalid(`${what} is ${show(value)}, which JSON would write as {}; await or convert it first`);
}

export function asBytes(value: unknown): Uint8Array | undefined {
  if (ArrayBuffer.isView(value)) return new Uint8Array(value.buffer, value.byteOffset, value.byteLength);
  return value instanceof ArrayBuffer ? new Uint8Array(value) : undefined;
}

export function toBase64(bytes: Uint8Array): string {
  let binary = "";
  // A call takes only so many arguments.
  for (let at = 0; at < bytes.length; at += 8192) binary += String.fromCharCode(...bytes.subarray(at, at + 8192));
  return btoa(binary);
}

export function utf8Length(text: string): number {
  return encoder.encode(text).length;
}

/** Returns the start of `text` that fits `bytes` of UTF-8. It replaces lone surrogates, which a server rejects. */
export function truncate(text: string, bytes: number): string {
  const buffer = new Uint8Array(Math.min(bytes, text.length * 3));
  return decoder.decode(buffer.subarray(0, encoder.encodeInto(text, buffer).written));
}

/** The payload of a message, or the result of a job. */
export class Content {
  readonly #text: string | null | undefined;
  readonly #base64: string | null | undefined;

  /** @internal */
  constructor(text: string | null | undefined, base64: string | null | undefined) {
    this.#text = text;
    this.#base64 = base64;
  }

  /** Returns it as text. Bytes that are not UTF-8 become U+FFFD. */
  text(): string {
    return this.#text ?? decoder.decode(this.bytes());
  }

  /** Returns the exact bytes. */
  bytes(): Uint8Array {
    if (!this.#base64) return encoder.encode(this.#text ?? "");
    const binary = atob(this.#base64);
    return new Uint8Array(binary.length).map((_, index) => binary.charCodeAt(index));
  }

  /**
   * Parses it as JSON, without checking that it is a `T`. If it is empty, the value is `null`.
   *
   * @throws SyntaxError if it is not JSON.
   */
  json<T = unknown>(): T {
    return JSON.parse(this.text() || "null");
  }
}
