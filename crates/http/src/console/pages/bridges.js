// The list of bridges, and the page of one bridge.
import { change, ensure, path, requireNew } from "../lib/api.js";
import { NONE, age, dateTime, label, number, perSecond, plural, sentence, size } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { go, href } from "../lib/router.js";
import { maySome, useMay } from "../lib/session.js";
import { DetailPage, Link } from "../parts/detail.js";
import { WhyMessagesWait } from "../parts/why.js";
import { Badge, Button, Card, Empty, Facts, Figures, Notice, PageHeader, Prose, Value } from "../ui/basics.js";
import { ask, perform } from "../ui/dialog.js";
import { describe } from "../ui/form.js";
import { PagedTable, Table } from "../ui/table.js";

const REMOTES_INTERVAL_MS = 30_000;

const useRemotes = () => useResource("remotes", { intervalMs: REMOTES_INTERVAL_MS }).data?.remotes;
const isMqtt = (remotes, name) => remotes?.some((remote) => remote.name === name && remote.kind === "mqtt");

const MAX_BYTES_FIELD = { name: "max_bytes", label: "Buffer size", type: "size", unset: "Cluster quota", half: true };
const WHEN_FULL_FIELD = {
  name: "when_full",
  label: "When the buffer is full",
  type: "select",
  half: true,
  options: { reject: "Reject publishes", "drop-oldest": "Drop the oldest", "drop-newest": "Drop the newest" },
};

/** The fields of a definition. Those of `fixed` cannot change, and are left out. */
function fieldsOf(remotes, fixed = {}) {
  const keepsTopics = ({ target }) => target === "same";
  // An MQTT broker buffers by its own settings.
  const hasBuffer = ({ source, direction, remote }) => source === "topics" && !(direction === "inbound" && isMqtt(remotes, remote));
  const fields = [
    { name: "remote", label: "Remote", type: "select", half: true, options: Object.fromEntries(remotes.map(({ name }) => [name, name])) },
    { name: "direction", label: "Direction", type: "select", half: true, options: { outbound: "To the remote", inbound: "From the remote" } },
    {
      name: "source",
      label: "Source",
      type: "select",
      options: { topics: "Topics, from now on", retained: "A retained topic, from its oldest message", queue: "A queue, whose messages are moved" },
    },
    {
      name: "topics",
      label: "Topic filters",
      type: "lines",
      rows: 2,
      required: true,
      placeholder: "sensors.>",
      hint: "One on each line. * matches one level, and a final > matches one or more.",
      when: ({ source }) => source === "topics",
    },
    { name: "retained", label: "Retained topic", required: true, when: ({ source }) => source === "retained" },
    { name: "queue", label: "Source queue", required: true, when: ({ source }) => source === "queue" },
    { name: "target", label: "Target", type: "select", options: { same: "The same topics", topic: "One topic", queue: "One queue" } },
    { name: "target_name", label: "Target topic or queue", required: true, when: (texts) => !keepsTopics(texts) },
    { name: "strip_prefix", label: "Remove the prefix", unset: "None", half: true, when: keepsTopics },
    { name: "prefix", label: "Add the prefix", unset: "None", half: true, when: keepsTopics },
    { ...MAX_BYTES_FIELD, when: hasBuffer },
    { ...WHEN_FULL_FIELD, when: hasBuffer },
    { name: "client_id", label: "MQTT client id", unset: "Derived from the name", when: ({ remote }) => isMqtt(remotes, remote) },
  ];
  return fields
    .filter(({ name }) => !(name in fixed))
    .map((field) => ({ ...field, when: (texts) => field.when?.({ ...texts, ...fixed }) ?? true }));
}

function save(name, values) {
  const { remote, direction, source, target, target_name, strip_prefix, prefix, max_bytes, when_full, client_id } = values;
  const to = target === "same" ? { strip_prefix, prefix } : { [target]: target_name };
  return ensure("PUT", path`bridges/${name}`, { remote, direction, from: { [source]: values[source] }, to, max_bytes, when_full, client_id });
}

function create(remotes) {
  ask({
    title: "Create a bridge",
    fields: [{ name: "name", label: "Name", required: true }, ...fieldsOf(remotes)],
    initial: { remote: remotes[0].name, direction: "outbound", source: "topics", target: "same", when_full: "reject" },
    confirm: "Create bridge",
    async action({ name, ...values }) {
      await requireNew(path`bridges/${name}`, `bridge ${name}`);
      await save(name, values);
      go("bridges", name);
    },
  });
}

function edit({ name, definition }, remotes) {
  const { remote, direction, from, to } = definition;
  const [source] = Object.keys(from);
  const target = ["topic", "queue"].find((kind) => kind in to) ?? "same";
  const fixed = { remote, direction, source, ...(source !== "topics" && from) };
  ask({
    title: `Edit ${name}`,
    body: "Its unsent messages stay, and go to the new target.",
    fields: fieldsOf(remotes, fixed),
    initial: { ...definition, ...to, topics: from.topics, target, target_name: to[target] },
    confirm: "Save",
    async action(values, changes) {
      if (Object.keys(changes).length === 0) return undefined;
      await save(name, { ...definition, ...values, ...fixed });
      return "Saved.";
    },
  });
}

function togglePause(bridge) {
  const { name, pause, definition } = bridge;
  async function action() {
    await ensure("POST", path`bridges/${name}/${pause ? "resume" : "pause"}`);
    return `${pause ? "Resumed" : "Paused"} ${name}.`;
  }
  if (pause !== "restored") return perform(action);
  return ask({
    title: `Resume ${name}?`,
    body: html`
      <p>
        This cluster was restored from a backup. The bridge will ${definition.direction === "outbound" ? "send to" : "take messages from"}
        ${" "}<strong>${definition.remote}</strong>.
      </p>
      <p>Resume it only if this cluster replaces the original, and is not a copy beside it.</p>`,
    confirm: "Resume bridge",
    danger: true,
    action,
  });
}

function remove({ name, pause, source }) {
  ask({
    title: `Delete ${name}?`,
    body: html`
      <p>It takes no further messages, forwards the <strong>${plural(source?.buffered ?? 0, "message")}</strong> in its buffer, and then disappears.</p>
      ${pause && html`<p>It is paused, so it does that only once you resume it.</p>`}`,
    confirm: "Delete bridge",
    danger: true,
    async action() {
      await change("DELETE", path`bridges/${name}`);
      go("bridges");
      return `Deleting ${name}.`;
    },
  });
}

function forceRemove({ name, definition, reads, source, remote_end }, remotes) {
  // The buffer of a bridge that sends to this cluster is at the remote, and stays there.
  const messages = plural(reads ? source.buffered : 0, "message");
  const otherEnd = definition
    ? !isMqtt(remotes, definition.remote) &&
      `Its end at ${definition.remote} stays. Remove it there with \`restante bridge delete ${remote_end} --force\`.`
    : "If the other cluster still runs the bridge, it creates this end again.";
  ask({
    title: `Delete ${name} at once?`,
    body: html`
      <p>This drops <strong>${messages}</strong> from its buffer. It cannot be undone.</p>
      ${otherEnd && html`<p><${Prose} text=${otherEnd} /></p>`}`,
    confirm: `Delete and drop ${messages}`,
    danger: true,
    async action() {
      await change("DELETE", path`bridges/${name}?force=true`);
      go("bridges");
      return `Deleted ${name}.`;
    },
  });
}

function badge({ state, pause, wait, deleting }) {
  if (state === "remote") return html`<${Badge}>Run by another cluster<//>`;
  if (pause === "restored") return html`<${Badge} tone="warning">Paused: restored<//>`;
  if (pause) return html`<${Badge} tone="info">${deleting ? "Deleting: paused" : "Paused"}<//>`;
  if (wait && wait.reason !== "starting") return html`<${Badge} tone="warning">${label(state)}: ${wait.reason}<//>`;
  if (deleting || wait) return html`<${Badge} tone="info">${deleting ? "Deleting" : "Starting"}<//>`;
  return html`<${Badge} tone="good">Running<//>`;
}

/** Names on one side of a bridge. Those at a `remote` are not links. */
function Place({ remote, kind, names }) {
  const shown = !remote && kind !== "topics" ? html`<${Link} kind=${kind} name=${names[0]} />` : names.join(", ");
  return html`<span class="muted">${kind}</span> ${shown}${remote && html` <span class="muted">at</span> ${remote}`}`;
}

function From({ bridge: { definition, reads } }) {
  const from = definition?.from ?? reads;
  if (!from) return html`<span class="muted">Another cluster</span>`;
  const kind = from.topics ? "topics" : from.queue ? "queue" : "topic";
  return html`<${Place} remote=${!reads && definition.remote} kind=${kind} names=${from.topics ?? [from.queue ?? from.retained]} />`;
}

function To({ bridge: { definition, reads } }) {
  if (!definition) return html`<span class="muted">${reads ? "Another cluster" : "This cluster"}</span>`;
  const { topic, queue, prefix } = definition.to;
  const remote = reads && definition.remote;
  if (topic ?? queue) return html`<${Place} remote=${remote} kind=${topic ? "topic" : "queue"} names=${[topic ?? queue]} />`;
  return html`${remote || "This cluster"}${prefix && html` <span class="muted">under</span> ${prefix}`}`;
}

/** The messages that did not reach everyone, as pairs of a label and a count. */
const gapsOf = ({ source, destination }) => [
  ["Dropped from the source", source?.dropped],
  ["Skipped by the buffer", source?.skipped],
  ["Expired in the buffer", source?.expired],
  ["Missed by subscribers", destination?.skipped],
  ["Unroutable at the destination", destination?.unroutable],
];
const gapCount = (bridge) => gapsOf(bridge).reduce((total, [, count = 0]) => total + count, 0);
const remoteDeadLetters = ({ reads, source }) => (reads ? 0 : (source?.dead_letters ?? 0));
const deadLetters = (bridge) => bridge.dead_letters + remoteDeadLetters(bridge);
const fullIn = (ms) => (ms === 0 ? "Full" : age(ms));
const warning = (count) => html`<${Value} of=${count} format=${number} tone=${count > 0 && "warning"} />`;

const COLUMNS = [
  { title: "Name", kind: "name", cell: (row) => html`<${Link} kind="bridge" name=${row.name} /> ${badge(row)}` },
  { title: "Oldest unsent", kind: "number", cell: ({ source }) => html`<${Value} of=${source?.oldest_age_ms} format=${age} />` },
  {
    title: "Full in",
    kind: "number wide",
    cell: ({ source }) => html`<${Value} of=${source?.full_in_ms} format=${fullIn} tone=${source?.full_in_ms === 0 && "bad"} />`,
  },
  { title: "Unsent", kind: "number wide", cell: ({ source }) => html`<${Value} of=${source?.unsent} format=${number} />` },
  { title: "Gaps", kind: "number wide", cell: (row) => warning(gapCount(row)) },
  { title: "Dead letters", kind: "number widest", cell: (row) => warning(deadLetters(row)) },
  { title: "From", kind: "name widest", cell: (row) => html`<${From} bridge=${row} />` },
  { title: "To", kind: "name widest", cell: (row) => html`<${To} bridge=${row} />` },
];

const pauseButton = (bridge) =>
  bridge.definition &&
  html`
  <${Button} kind="small quiet" icon=${bridge.pause ? "play" : "pause"} label="${bridge.pause ? "Resume" : "Pause"} ${bridge.name}"
    onClick=${() => togglePause(bridge)} />`;

const REMOTE_COLUMNS = [
  { title: "Name", kind: "name", cell: ({ name }) => name },
  { title: "Protocol", cell: ({ kind, tls }) => `${kind === "mqtt" ? "MQTT" : "Restante"}${tls ? " with TLS" : ""}` },
  { title: "Addresses", kind: "name wide", cell: ({ addresses }) => addresses.join(", ") },
];

export function Bridges() {
  const remotes = useRemotes();
  const mayManage = maySome("manage", "client");
  return html`
    <${PageHeader} title="Bridges">
      ${mayManage && remotes?.length > 0 && html`
        <${Button} kind="primary" icon="plus" onClick=${() => create(remotes)}>Create bridge<//>`}
    <//>
    <${Card}>
      <${PagedTable} label="Bridges" url="bridges" field="bridges" rowKey=${({ name }) => name}
        columns=${mayManage ? [...COLUMNS, { kind: "buttons wide", cell: pauseButton }] : COLUMNS}
        empty=${html`
          <${Empty} icon="arrow-left-right" title="No bridges">
            A bridge carries messages to or from another cluster or an MQTT broker, and buffers them while that is unreachable.
          <//>`} />
    <//>
    ${remotes && html`
      <${Card} title="Remotes" description=${html`The operator names and grants them with <code>restante serve --remote</code>.`}>
        ${remotes.length > 0
          ? html`<${Table} label="Remotes" columns=${REMOTE_COLUMNS} rows=${remotes} rowKey=${({ name }) => name} />`
          : html`<${Empty} title="No remotes that you may use" />`}
      <//>`}`;
}

function Notices({ bridge }) {
  const { pause, wait, waiting_ms, deleting, definition, remote_dead_letter_queue } = bridge;
  return html`
    ${pause === "restored" && html`
      <${Notice} tone="warning" title="This cluster was restored from a backup.">
        The bridge is paused, so that a copy of the cluster does not touch ${definition.remote}.
      <//>`}
    ${wait && wait.reason !== "starting" && html`
      <${Notice} tone="warning" title="This bridge has waited for ${age(waiting_ms)}.">
        <${Prose} text=${sentence(wait.text)} /> It tries again by itself.
      <//>`}
    ${deleting && html`
      <${Notice} title="This bridge is being deleted.">It takes no new messages, and disappears once it has forwarded its buffer.<//>`}
    ${remoteDeadLetters(bridge) > 0 && html`
      <${Notice} tone="warning" title="${plural(remoteDeadLetters(bridge), "message")} could not cross.">
        See the queue <code>${remote_dead_letter_queue}</code> at ${definition.remote}.
      <//>`}`;
}

const INCIDENT_COLUMNS = [
  { title: "Time", cell: ({ at }) => dateTime(at) },
  { title: "What happened", kind: "name", cell: ({ text }) => sentence(text) },
];

function Details({ bridge, remotes }) {
  const { name, definition, source, destination, incidents, remote_end, owner } = bridge;
  const counts = [["Forwarded", source?.forwarded], ["Accepted by the destination", destination?.accepted], ...gapsOf(bridge)];
  const known = counts.filter(([, count]) => count != null);
  const hasBuffer = definition?.from.topics && source;
  const facts = [
    ["From", html`<${From} bridge=${bridge} />`],
    ["To", html`<${To} bridge=${bridge} />`],
    ["Removed prefix", definition?.to.strip_prefix],
    ...[MAX_BYTES_FIELD, WHEN_FULL_FIELD].map((field) => [field.label, hasBuffer && describe(field, definition[field.name])]),
    ["MQTT client id", definition?.client_id],
    ["Rate quota of the destination", destination?.rate_quota && perSecond(destination.rate_quota)],
    ["End at the remote", definition && !isMqtt(remotes, definition.remote) && remote_end],
    ["Owner", owner],
  ];
  return html`
    <${WhyMessagesWait} url=${path`bridges/${name}/why`} />
    ${incidents.length > 0 && html`
      <${Card} title="Incidents">
        <${Table} label="Incidents" columns=${INCIDENT_COLUMNS} rows=${incidents.toReversed()} rowKey=${({ at, kind }) => `${at} ${kind}`} />
      <//>`}
    ${known.length > 0 && html`
      <${Card} title="Messages since creation" description=${definition && "Those at the remote are as it has last reported them."}>
        <${Facts} facts=${known.map(([title, count]) => [title, number(count)])} />
      <//>`}
    <${Card} title="Definition"><${Facts} facts=${facts} /><//>`;
}

export function Bridge({ name, tab }) {
  const resource = useResource(path`bridges/${name}`);
  const remotes = useRemotes();
  // It must be its owner or an administrator too. Only the server checks that.
  const mayManage = useMay("manage", "client", `$bridge/${name}`);

  function content(bridge) {
    const { definition, pause, deleting, source, dead_letters, dead_letter_queue } = bridge;
    const gaps = gapCount(bridge);
    const figures = [
      { label: "Oldest unsent", value: age(source?.oldest_age_ms) },
      {
        label: "Full in",
        value: fullIn(source?.full_in_ms),
        tone: source?.full_in_ms === 0 ? "bad" : "",
        note: source && (Number.isSafeInteger(source.max_bytes) ? `${size(source.bytes)} of ${size(source.max_bytes)}` : size(source.bytes)),
      },
      { label: "Unsent", value: source ? number(source.unsent) : NONE },
      { label: "Gaps", value: number(gaps), tone: gaps > 0 ? "warning" : "" },
      {
        label: "Dead letters",
        value: number(deadLetters(bridge)),
        tone: deadLetters(bridge) > 0 ? "warning" : "",
        note: dead_letters > 0 && html`in <a href=${href("queues", dead_letter_queue, "messages")}>${dead_letter_queue}</a>`,
      },
    ];
    return {
      badges: badge(bridge),
      actions:
        mayManage &&
        html`
        ${definition && html`
          <${Button} icon=${pause ? "play" : "pause"} onClick=${() => togglePause(bridge)}>${pause ? "Resume" : "Pause"}<//>`}
        ${definition && !deleting
          ? html`
            <${Button} icon="pencil" onClick=${() => edit(bridge, remotes ?? [])}>Edit<//>
            <${Button} icon="trash" label="Delete bridge" onClick=${() => remove(bridge)} />`
          : html`<${Button} kind="danger" icon="trash" onClick=${() => forceRemove(bridge, remotes)}>Delete at once<//>`}`,
      summary: html`<${Notices} bridge=${bridge} /><${Figures} figures=${figures} />`,
      tabs: [{ id: "details", content: html`<${Details} bridge=${bridge} remotes=${remotes} />` }],
    };
  }
  return html`<${DetailPage} kind="bridges" name=${name} tab=${tab} resource=${resource} content=${content} />`;
}
