// Payloads as text. JSON is indented token by token, because parsing and printing it would round large numbers and
// drop repeated keys.

const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s{}[\],:"]+/g;
/** Deeper levels are not indented further, which keeps the output linear in the input. */
const INDENT_MAX = 32;

export function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** Splits valid JSON into indented pieces `{ text, kind }`. `kind` is `key`, `string`, `literal` or undefined. */
export function indentJson(json) {
  const tokens = json.match(JSON_TOKEN);
  const opens = (token) => token === "{" || token === "[";
  const closes = (token) => token === "}" || token === "]";
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.min(depth, INDENT_MAX))}`;
  return tokens.map((token, index) => {
    if (opens(token)) {
      depth += 1;
      return { text: closes(tokens[index + 1]) ? token : token + newLine() };
    }
    if (closes(token)) {
      depth -= 1;
      return { text: opens(tokens[index - 1]) ? token : newLine() + token };
    }
    if (token === ",") return { text: token + newLine() };
    if (token === ":") return { text: ": " };
    if (!token.startsWith('"')) return { text: token, kind: "literal" };
    return { text: token, kind: tokens[index + 1] === ":" ? "key" : "string" };
  });
}

const STEP = /^\[\s*(\{.*\})\s*,\s*(\{\s*"input"\s*:[^{}]*\})\s*\]$/s;
const STEP_INPUTS = { result: "the previous result", results: "the previous results" };

/**
 * Reads the payload of a flow's step as `{ arguments, input }`, or returns nothing for any other payload. `arguments` is the exact JSON
 * text of its own arguments. `input` is `{ name, source }` if its worker adds one.
 */
export function parseStep(payload) {
  const [, own, how] = payload?.match(STEP) ?? [];
  if (!own || !isJson(own) || !isJson(how)) return undefined;
  const { input, into } = JSON.parse(how);
  if (input === "none") return { arguments: own };
  const isKnown = Object.hasOwn(STEP_INPUTS, input) && typeof into === "string";
  return isKnown ? { arguments: own, input: { name: into, source: STEP_INPUTS[input] } } : undefined;
}

/** The exact bytes of a message's payload. */
export function bytesOf({ payload, payload_base64 }) {
  if (payload_base64 == null) return new TextEncoder().encode(payload ?? "");
  return Uint8Array.from(atob(payload_base64), (character) => character.charCodeAt(0));
}

/** Lines of 16 bytes, each with its offset and its printable characters. */
export function hexDump(bytes) {
  const hex = (value, digits) => value.toString(16).padStart(digits, "0");
  const lines = [];
  for (let offset = 0; offset < bytes.length; offset += 16) {
    const line = [...bytes.subarray(offset, offset + 16)];
    const printable = line.map((byte) => (byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : "."));
    lines.push(
      `${hex(offset, 6)}  ${line
        .map((byte) => hex(byte, 2))
        .join(" ")
        .padEnd(47)}  ${printable.join("")}`,
    );
  }
  return lines.join("\n");
}
