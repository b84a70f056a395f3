// The dialog that sends or publishes a message.
import { ensure, randomKey } from "../lib/api.js";
import { dateTime, plural } from "../lib/format.js";
import { isJson } from "../lib/payload.js";
import { ask } from "../ui/dialog.js";
import { splitDestination } from "./detail.js";
import { dryRun } from "./dry-run.js";
import { FAILURE_POLICIES } from "./jobs.js";

const DESTINATION_FIELDS = [
  {
    name: "kind",
    label: "To",
    type: "select",
    half: true,
    options: { client: "A client", queue: "A queue", topic: "A topic", all: "All clients" },
  },
  { name: "name", label: "Name", required: true, half: true, when: ({ kind }) => kind !== "all" },
];

/** The fields of a message that a schedule has too. */
export const MESSAGE_FIELDS = [
  { name: "payload", label: "Payload", type: "code", rows: 7, placeholder: '{"order": 17}' },
  {
    name: "format",
    label: "Format",
    type: "select",
    half: true,
    options: { auto: "JSON if valid, or else text", json: "JSON", text: "Text", base64: "Binary, written in base64" },
  },
  { name: "key", label: "Key", unset: "None", half: true },
  {
    name: "headers",
    label: "Headers",
    type: "lines",
    placeholder: "name: value",
    hint: "One per line.",
    advanced: true,
  },
  { name: "group", label: "Group", unset: "None", half: true, advanced: true },
  {
    name: "priority",
    label: "Priority",
    type: "select",
    half: true,
    advanced: true,
    options: { 0: "0 (default)", 1: "1", 2: "2", 3: "3 (highest)" },
  },
  { name: "ttl_ms", label: "Time to live", type: "duration", unset: "No limit", half: true, advanced: true },
];

const SEND_FIELDS = [
  { name: "from", label: "From client", unset: "anonymous", half: true, advanced: true },
  { name: "delay_ms", label: "Delay", type: "duration", unset: "None", half: true, advanced: true },
];

const TASK_FIELD = { name: "task", label: "Task", unset: "None", hint: "A task takes its arguments as a JSON object in the payload." };

const RELATION_FIELDS = [
  { name: "unique_key", label: "Unique key", unset: "None", half: true },
  {
    name: "unique_mode",
    label: "If a job has this key",
    type: "select",
    options: { started: "Keep that job, unless it has started", ended: "Keep that job, unless it has ended", debounce: "Replace it, and restart the delay" },
    when: ({ unique_key }) => Boolean(unique_key),
  },
  { name: "depends_on", label: "Depends on", type: "lines", hint: "One job per line: its id, or QUEUE:ID for one in another queue." },
  {
    name: "on_failure",
    label: "If a dependency fails",
    type: "select",
    options: FAILURE_POLICIES,
    when: ({ depends_on }) => Boolean(depends_on),
  },
].map((field) => ({ ...field, advanced: true }));

/** The members of a message to `queue` for the values of `RELATION_FIELDS`. */
function toRelations(queue, { unique_key: key, unique_mode: until, depends_on, on_failure }) {
  function parseJob(line) {
    const [, name = queue, id] = line.match(/^(?:(.+):)?(\d+)$/) ?? [];
    if (!id) throw new Error(`the dependency \`${line}\` must be a job id, or \`QUEUE:ID\``);
    return { queue: name, id: Number(id) };
  }
  return {
    ...(key && (until === "debounce" ? { debounce: { key } } : { unique: { key, until } })),
    ...(depends_on && { wait: { depends_on: depends_on.map(parseJob), on_failure } }),
  };
}

function parseHeader(line) {
  const [, name, value] = line.match(/^([^:]+):(.*)$/) ?? [];
  if (!name) throw new Error(`the header \`${line}\` must be written as \`name: value\``);
  return [name.trim(), value.trim()];
}

/** The payload is sent as text even if it is JSON, so that it is stored exactly as it was written. */
export function toMessage(to, { task, payload, format, key, group, headers, from, priority, delay_ms, ttl_ms }) {
  const text = payload ?? "";
  if (format === "json" && !isJson(text)) throw new Error("the payload is not valid JSON");
  const named = Object.fromEntries((headers ?? []).map(parseHeader));
  const hasType = Object.keys(named).some((name) => name.toLowerCase() === "content-type");
  const isTypedAsJson = !hasType && ["auto", "json"].includes(format) && isJson(text);
  const message = {
    to,
    from,
    key,
    group,
    delay_ms,
    ttl_ms,
    headers: { ...named, ...(task && { task }) },
    priority: Number(priority),
    content_type: isTypedAsJson ? "application/json" : null,
    ...(format === "base64" ? { payload_base64: text.replace(/\s/g, "") } : { payload: text }),
  };
  return Object.fromEntries(Object.entries(message).filter(([, value]) => value != null));
}

/** The dry run of a publish to `topic` with the values of the dialog. */
function dryRunToTopic(topic, values) {
  const { headers, content_type, payload, payload_base64 } = toMessage({ topic }, values);
  const payload_bytes = payload_base64 == null ? new Blob([payload]).size : Math.floor((payload_base64.replace(/=/g, "").length * 3) / 4);
  return dryRun({ topic, headers: { ...headers, ...(content_type && { "content-type": content_type }) }, payload_bytes });
}

/** Opens a dialog that shows where a publish to `exchange` would go. */
export const askDryRun = (exchange) =>
  ask({
    title: `Where would a publish to ${exchange} go?`,
    fields: [
      { name: "routing_key", label: "Routing key", unset: "Empty", half: true },
      { name: "payload_bytes", label: "Payload size", type: "size", unset: "Empty", half: true },
      { name: "headers", label: "Headers", type: "lines", placeholder: "name: value", hint: "One per line." },
    ],
    preview: {
      label: "Dry run",
      run: ({ headers, ...values }) => dryRun({ exchange, ...values, headers: Object.fromEntries((headers ?? []).map(parseHeader)) }),
    },
  });

function describeAck({ message_id, offset, inboxes, matched, full, deliver_at, merged, replaced, waiting }) {
  if (merged) return `Merged into job ${message_id}, which has the same key.`;
  if (replaced) return `Sent job ${message_id}, which replaces job ${replaced}.`;
  if (waiting) return `Sent job ${message_id}, which waits for its dependencies.`;
  if (deliver_at) return `Delayed until ${dateTime(deliver_at)}, with id ${message_id}.`;
  if (matched == null && offset != null) return `Sent, at offset ${offset} with id ${message_id}.`;
  const retained = offset == null ? "" : `, and retained at offset ${offset}`;
  const skipped = full ? ` ${plural(full, "full subscriber was", "full subscribers were")} skipped.` : "";
  return `Published to ${plural(inboxes, "subscriber")}${retained}.${skipped}`;
}

/** Opens the dialog for the destination `to`. Without one, it asks for it. `from` and `name` fill in those fields. */
export function compose({ to, from, name }) {
  const [kind, target] = to ? splitDestination(to) : [];
  const verb = kind === "topic" ? "Publish" : "Send";
  // Submitting the same message again after an error reuses its key, so that it is stored once.
  const keys = new Map();
  ask({
    title: to ? `${verb} to ${target}` : `Send as ${from}`,
    fields:
      kind === "queue"
        ? [TASK_FIELD, ...MESSAGE_FIELDS, ...SEND_FIELDS, ...RELATION_FIELDS]
        : [...(to ? [] : DESTINATION_FIELDS), ...MESSAGE_FIELDS, ...SEND_FIELDS],
    initial: { kind: "client", name, from, format: "auto", priority: "0", unique_mode: "started", on_failure: "wait" },
    confirm: verb,
    preview: kind === "topic" ? { label: "Dry run", run: (values) => dryRunToTopic(target, values) } : undefined,
    async action(values) {
      const chosen = values.kind === "client" ? values.name : { [values.kind]: values.name ?? "clients" };
      const message = { ...toMessage(to ?? chosen, values), ...toRelations(target, values) };
      const text = JSON.stringify(message);
      if (!keys.has(text)) keys.set(text, randomKey());
      return describeAck(await ensure("POST", "messages", message, { headers: { "Idempotency-Key": keys.get(text) } }));
    },
  });
}
