// The list of schedules, and the page of one schedule.
import { change, ensure, path, randomKey, requireNew } from "../lib/api.js";
import { NONE, dateTime, duration, number, relative, sentence } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { go } from "../lib/router.js";
import { maySome, useMay } from "../lib/session.js";
import { Destination, DetailPage, Link, splitDestination } from "../parts/detail.js";
import { jobHref } from "../parts/jobs.js";
import { Payload } from "../parts/messages.js";
import { MESSAGE_FIELDS, toMessage } from "../parts/send.js";
import { Badge, Button, Card, Empty, Facts, Figures, Notice, PageHeader, Prose, Time, Value } from "../ui/basics.js";
import { ask, perform } from "../ui/dialog.js";
import { describe } from "../ui/form.js";
import { PagedTable, Table } from "../ui/table.js";
import { ownerNames } from "../parts/owners.js";

const isCron = ({ timing }) => timing === "cron";

const TIMING_FIELDS = [
  { name: "kind", label: "To", type: "select", half: true, options: { queue: "A queue", topic: "A topic" } },
  { name: "target", label: "Queue or topic", required: true, half: true },
  { name: "timing", label: "Repeat", type: "select", options: { cron: "By a cron expression", every: "At an interval" } },
  {
    name: "cron",
    label: "Cron expression",
    required: true,
    half: true,
    placeholder: "0 3 * * *",
    hint: "Minute, hour, day, month, weekday.",
    when: isCron,
  },
  { name: "zone", label: "Time zone", unset: "UTC", half: true, hint: "Such as Europe/Paris.", when: isCron },
  { name: "every_ms", label: "Interval", type: "duration", required: true, when: (texts) => !isCron(texts) },
];

const POLICY_FIELDS = [
  {
    name: "overlap",
    label: "If the previous job has not ended",
    type: "select",
    options: { allow: "Run beside it", wait: "Run after it", skip: "Skip this occurrence" },
  },
  {
    name: "missed",
    label: "Of missed occurrences, send",
    type: "select",
    half: true,
    options: { latest: "The latest", all: "All", skip: "None" },
  },
  { name: "missed_after_ms", label: "Missed after", type: "duration", unset: "1m", half: true },
];

const FIELDS = [
  ...TIMING_FIELDS,
  ...MESSAGE_FIELDS.map((field) => ({ ...field, rows: 3 })),
  ...POLICY_FIELDS.map((field) => ({ ...field, advanced: true })),
];

function save(name, values) {
  const { kind, target, cron, zone, every_ms, overlap, missed, missed_after_ms } = values;
  const message = toMessage({ [kind]: target }, values);
  return ensure("PUT", path`schedules/${name}`, { ...message, cron, zone, every_ms, overlap, missed, missed_after_ms });
}

function create() {
  ask({
    title: "Create a schedule",
    fields: [{ name: "name", label: "Name", required: true }, ...FIELDS],
    initial: {
      kind: "queue",
      timing: "cron",
      zone: Intl.DateTimeFormat().resolvedOptions().timeZone,
      format: "auto",
      priority: "0",
      overlap: "allow",
      missed: "latest",
    },
    confirm: "Create schedule",
    async action({ name, ...values }) {
      await requireNew(path`schedules/${name}`, `schedule ${name}`);
      await save(name, values);
      go("schedules", name);
    },
  });
}

function edit(schedule) {
  const { name, to, cron, payload, payload_base64, priority } = schedule;
  const [kind, target] = splitDestination(to);
  // The key and the group have fields of their own.
  const headers = Object.entries(schedule.headers).filter(([name]) => !["message-key", "message-group"].includes(name));
  ask({
    title: `Edit ${name}`,
    body: "From now on it sends with your permissions, and is charged to you.",
    fields: FIELDS,
    initial: {
      ...schedule,
      kind,
      target,
      timing: cron ? "cron" : "every",
      payload: payload ?? payload_base64,
      format: payload_base64 != null ? "base64" : "payload_json" in schedule ? "json" : "text",
      priority: String(priority),
      headers: headers.map((header) => header.join(": ")),
    },
    confirm: "Save",
    async action(values, changes) {
      if (Object.keys(changes).length === 0) return undefined;
      await save(name, values);
      return "Saved.";
    },
  });
}

function togglePause({ name, status: { paused } }) {
  perform(async () => {
    await ensure("POST", path`schedules/${name}/${paused ? "resume" : "pause"}`);
    return `${paused ? "Resumed" : "Paused"} ${name}.`;
  });
}

function run({ name, to }) {
  // Confirming again after an error reuses the key, so that one message is sent.
  const headers = { "Idempotency-Key": randomKey() };
  ask({
    title: `Run ${name} now?`,
    body: html`<p>This sends its message to <${Destination} to=${to} /> once more. Its occurrences stay as they are.</p>`,
    confirm: "Send the message",
    async action() {
      const sent = await ensure("POST", path`schedules/${name}/run`, undefined, { headers }).catch((error) => {
        // The key would repeat this rejection after its cause is gone.
        if (!error.isTransient) headers["Idempotency-Key"] = randomKey();
        throw error;
      });
      return `Sent, with id ${sent.message_id}.`;
    },
  });
}

function remove({ name }) {
  ask({
    title: `Delete ${name}?`,
    body: html`<p>It sends nothing more. The messages that it has sent stay.</p>`,
    confirm: "Delete schedule",
    danger: true,
    async action() {
      await change("DELETE", path`schedules/${name}`);
      go("schedules");
      return `Deleted ${name}.`;
    },
  });
}

function Timing({ of: { cron, zone, every_ms } }) {
  return cron ? html`<code>${cron}</code> <span class="muted">${zone}</span>` : `Every ${duration(every_ms)}`;
}

const releaseName = ({ application, release }) => `Application release ${release}${application ? ` of ${application}` : ""}`;

function badge({ status: { paused, blocked, omitted_by }, warnings }) {
  if (omitted_by) return html`<${Badge} tone="info">Paused: no longer declared<//>`;
  if (paused) return html`<${Badge} tone="info">Paused<//>`;
  if (blocked) return html`<${Badge} tone="bad">Blocked<//>`;
  return warnings && html`<${Badge} tone="warning">Ambiguous<//>`;
}

const maySend = () => maySome("send", "queue") || maySome("publish", "topic");
const instant = (at) => (at ? html`<${Time} at=${at} />` : html`<span class="faint">${NONE}</span>`);

function rowButtons(schedule) {
  const { name, status } = schedule;
  return html`
    <${Button} kind="small" label="Run ${name} now" onClick=${() => run(schedule)}>Run now<//>
    <${Button} kind="small quiet" icon=${status.paused ? "play" : "pause"} label="${status.paused ? "Resume" : "Pause"} ${name}"
      onClick=${() => togglePause(schedule)} />`;
}

const COLUMNS = [
  { title: "Name", kind: "name", cell: (row) => html`<${Link} kind="schedule" name=${row.name} /> ${badge(row)}` },
  { title: "When", kind: "wide", cell: (row) => html`<${Timing} of=${row} />` },
  { title: "To", kind: "name wide", cell: ({ to }) => html`<${Destination} to=${to} />` },
  { title: "Next", kind: "number", cell: ({ next }) => instant(next[0]) },
  { title: "Last", kind: "number widest", cell: ({ status }) => instant(status.last_at) },
  { title: "Sent", kind: "number widest", cell: ({ status }) => html`<${Value} of=${status.sent} format=${number} />` },
];

export function Schedules() {
  const stopped = useResource("status/namespace").data?.problems.filter(({ code }) => code === "schedule_stopped");
  const mayChange = maySend() || maySome("manage", "queue") || maySome("manage", "topic");
  return html`
    <${PageHeader} title="Schedules">
      ${maySend() && html`<${Button} kind="primary" icon="plus" onClick=${create}>Create schedule<//>`}
    <//>
    ${stopped?.map(({ message, action }) => html`<${Notice} tone="warning" title=${sentence(message)}><${Prose} text=${action} /><//>`)}
    <${Card}>
      <${PagedTable} label="Schedules" url="schedules" field="schedules" rowKey=${({ name }) => name}
        columns=${mayChange ? [...COLUMNS, { kind: "buttons wide", cell: rowButtons }] : COLUMNS}
        empty=${html`
          <${Empty} icon="clock" title="No schedules">
            A schedule sends a message to a queue or a topic, by a cron expression or at an interval.
          <//>`} />
    <//>`;
}

function Occurrences({ schedule: { next, zone, status } }) {
  const inZone = (at) => {
    try {
      return new Date(at).toLocaleString("sv", { timeZone: zone });
    } catch {
      // The browser's zone data may be older than the server's.
      return NONE;
    }
  };
  const columns = [
    { title: "Your time", cell: dateTime },
    zone && { title: zone, kind: "wide", cell: inZone },
    { title: "Due", kind: "number", cell: relative },
  ];
  return html`
    <${Card} title="Next occurrences">
      ${next.length > 0
        ? html`<${Table} label="Next occurrences" columns=${columns.filter(Boolean)} rows=${next} rowKey=${(at) => at} />`
        : html`<${Empty} title=${status.paused ? "None while it is paused" : "It has no further occurrence"} />`}
    <//>`;
}

function Definition({ schedule }) {
  const { name, to, priority, ttl_ms, headers, payload, payload_base64, status } = schedule;
  const facts = [
    ["When", html`<${Timing} of=${schedule} />`],
    ["To", html`<${Destination} to=${to} />`],
    ["Declared by", status.declared_by != null && releaseName(status.declared_by)],
    ...POLICY_FIELDS.map((field) => [field.label, describe(field, schedule[field.name])]),
    ["Priority", priority > 0 && priority],
    ["Time to live", ttl_ms != null && duration(ttl_ms)],
    ...Object.entries(headers),
  ];
  return html`
    <${Card} title="Definition">
      <${Facts} facts=${facts} />
      ${(payload ?? payload_base64) != null && html`
        <div class="padded"><${Payload} key=${payload ?? payload_base64} message=${schedule} file="schedule-${name}" /></div>`}
    <//>`;
}

export function Schedule({ name, tab }) {
  const resource = useResource(path`schedules/${name}`);
  const [kind, target] = resource.data ? splitDestination(resource.data.to) : ["queue", "*"];
  // Its owner may change it too. Who that is, only the server knows.
  const mayChange = [useMay("manage", kind, target), useMay(kind === "queue" ? "send" : "publish", kind, target)];

  function content(schedule) {
    const { next, status } = schedule;
    const { paused, blocked, last_at, last_message_id: last } = status;
    const figures = [
      { label: "Next", value: next[0] ? relative(next[0]) : NONE, note: next[0] && dateTime(next[0]) },
      {
        label: "Last",
        value: last_at ? relative(last_at) : NONE,
        note: last_at && (kind === "queue" ? html`<a href=${jobHref(target, last)}>job ${last}</a>` : dateTime(last_at)),
      },
      { label: "Sent", value: number(status.sent) },
      { label: "Missed", value: number(status.missed), note: "too late to send" },
      { label: "Skipped", value: number(status.overlapped), note: "while a job ran" },
      ...(ownerNames(schedule.owners) ? [{ label: "Owners", value: ownerNames(schedule.owners) }] : []),
    ];
    return {
      badges: badge(schedule),
      actions:
        mayChange.some(Boolean) &&
        html`
        <${Button} icon=${paused ? "play" : "pause"} onClick=${() => togglePause(schedule)}>${paused ? "Resume" : "Pause"}<//>
        <${Button} icon="pencil" onClick=${() => edit(schedule)}>Edit<//>
        <${Button} icon="trash" label="Delete schedule" onClick=${() => remove(schedule)} />
        <${Button} kind="primary" icon="send" onClick=${() => run(schedule)}>Run now<//>`,
      summary: html`
        ${blocked && html`
          <${Notice} tone="bad" title="This schedule cannot send.">${sentence(blocked.detail)} It tries again by itself.<//>`}
        ${status.omitted_by && html`
          <${Notice} tone="info" title="${releaseName(status.omitted_by)} no longer declares this schedule.">
            It is paused until you resume it or an application release declares it again.
          <//>`}
        ${schedule.warnings?.map((warning) => html`
          <${Notice} tone="warning" title="Other schedulers read this expression differently.">${sentence(warning)}<//>`)}
        <${Figures} figures=${figures} />`,
      tabs: [{ id: "details", content: html`<${Occurrences} schedule=${schedule} /><${Definition} schedule=${schedule} />` }],
    };
  }
  return html`<${DetailPage} kind="schedules" name=${name} tab=${tab} resource=${resource} content=${content} />`;
}
