// The sessions and the retained messages of MQTT clients. `?branch=` selects a branch of the topic tree, and `&topic=` opens
// a message. Both are in the native spelling.
import { change, path, request, withQuery } from "../lib/api.js";
import { NONE, age, duration, number, plural, size } from "../lib/format.js";
import { html, useEffect } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { href, route, setQuery } from "../lib/router.js";
import { maySome } from "../lib/session.js";
import { Link } from "../parts/detail.js";
import { Details } from "../parts/messages.js";
import { Badge, Button, Card, Empty, Loaded, PageHeader, Tabs, Value } from "../ui/basics.js";
import { ask } from "../ui/dialog.js";
import { PagedTable } from "../ui/table.js";

const ROOT = ">";

/** Converts a topic or a branch to the MQTT spelling. See "Names" in the reference. */
function mqttSpelling(name) {
  const unescape = (level) =>
    level.replace(/%((?:25)*)(2E|2A|3E)/g, (all, more, digits) =>
      more ? `%${more.slice(2)}${digits}` : decodeURIComponent(all),
    );
  const escape = (level) => level.replace(/%(?=(25)*(2F|2B|23))|[/+#]/g, encodeURIComponent);
  return name
    .split(".")
    .map((level) => (level === ROOT ? "#" : escape(unescape(level))))
    .join("/");
}

const treeLink = (query) => withQuery(href("mqtt", "retained"), query);

const endSession = ({ client, server, subscriptions, messages }) =>
  ask({
    title: `End the session of ${client}?`,
    body: html`
      <p>This deletes its ${plural(subscriptions, "subscription")} and <strong>${plural(messages, "message")}</strong>.</p>
      ${server && html`<p>The client is disconnected, and its will is published.</p>`}`,
    confirm: "End session",
    danger: true,
    async action() {
      await change("DELETE", path`mqtt/sessions/${client}`);
      return `Ended the session of ${client}.`;
    },
  });

/** Describes the number of retained messages in a branch. A large one is not counted to its end. */
async function countRetained(branch) {
  try {
    const { entries, more } = await request("GET", withQuery("mqtt/retained", { branch, recursive: true, limit: 500 }));
    return `${more ? "more than " : ""}${plural(entries.length, "retained message")}`;
  } catch {
    return "every retained message";
  }
}

const deleteRetained = async ({ name, bytes }) =>
  ask({
    title: `Delete ${mqttSpelling(name)}?`,
    body: html`
      <p>This deletes <strong>${bytes == null ? await countRetained(name) : "its retained message"}</strong>.</p>
      <p>Subscribers are not told.</p>`,
    confirm: "Delete",
    danger: true,
    async action() {
      const { removed } = await change("DELETE", withQuery("mqtt/retained", { filter: name }));
      setQuery({ topic: undefined });
      return `Deleted ${plural(removed, "retained message")}.`;
    },
  });

function ending({ expiry_ms, expires_in_ms }) {
  if (expires_in_ms != null) return `In ${age(expires_in_ms)}`;
  if (expiry_ms == null) return "Never";
  return expiry_ms === 0 ? "On disconnect" : `${duration(expiry_ms)} after disconnect`;
}

const SESSION_COLUMNS = [
  { title: "Client", kind: "name", cell: ({ client }) => html`<${Link} kind="client" name=${client} />` },
  {
    title: "Status",
    cell: ({ server }) => html`<${Badge} tone=${server ? "good" : ""}>${server ? `Online at ${server}` : "Offline"}<//>`,
  },
  { title: "Subscriptions", kind: "number widest", cell: ({ subscriptions }) => number(subscriptions) },
  { title: "Messages", kind: "number wide", cell: ({ messages }) => html`<${Value} of=${messages} format=${number} />` },
  { title: "Stored", kind: "number widest", cell: ({ bytes }) => html`<${Value} of=${bytes} format=${size} />` },
  {
    title: "Skipped",
    kind: "number",
    cell: ({ skipped }) => html`<${Value} of=${skipped} format=${number} tone=${skipped > 0 && "warning"} />`,
  },
  { title: "Ends", kind: "wide", cell: ending },
];

function Sessions() {
  const button = (session) => html`
    <${Button} kind="small quiet" icon="trash" label="End the session of ${session.client}" onClick=${() => endSession(session)} />`;
  const empty = html`<${Empty} icon="users" title="No sessions">An MQTT client gets one when it connects.<//>`;
  return html`
    <${Card}>
      <${PagedTable} label="Sessions" url="mqtt/sessions" field="sessions" rowKey=${({ client }) => client} empty=${empty}
        columns=${[...SESSION_COLUMNS, ...(maySome("manage", "client") ? [{ kind: "buttons", cell: button }] : [])]} />
    <//>`;
}

/** Links to `branch` and to each branch above it. */
function Ancestors({ branch }) {
  const levels = branch.split(".").slice(0, -1);
  const link = (level, index) => html`
    ${" / "}<a href=${treeLink({ branch: [...levels.slice(0, index + 1), ROOT].join(".") })}>
      ${mqttSpelling(level) || "(empty)"}
    </a>`;
  return html`<a href=${treeLink({})}>All topics</a>${levels.map(link)}`;
}

function Message({ topic }) {
  const message = useResource(path`mqtt/retained/${topic}`);
  // It opens above the list, which may be long.
  useEffect(() => void scrollTo(0, 0), []);
  const close = html`<${Button} kind="small quiet" icon="x" label="Close" onClick=${() => setQuery({ topic: undefined })} />`;
  return html`
    <${Card} title=${mqttSpelling(topic)} actions=${close}>
      <${Loaded} resource=${message}>${(data) => html`<${Details} message=${{ ...data, topic: null }} />`}<//>
    <//>`;
}

function Retained() {
  const { branch = ROOT, topic } = route.use().query;
  const link = ({ name, bytes }) =>
    html`<a href=${treeLink(bytes == null ? { branch: name } : { branch, topic: name })}>${mqttSpelling(name)}</a>`;
  const button = (entry) => html`
    <${Button} kind="small quiet" icon="trash" label="Delete ${mqttSpelling(entry.name)}" onClick=${() => deleteRetained(entry)} />`;
  const columns = [
    { title: "Topic", kind: "name", cell: link },
    { title: "Stored", kind: "number", cell: ({ bytes }) => (bytes == null ? NONE : size(bytes)) },
    ...(maySome("manage", "topic") ? [{ kind: "buttons", cell: button }] : []),
  ];
  const empty = html`<${Empty} icon="radio-tower" title="No MQTT retained messages">A publish with RETAIN leaves one here.<//>`;
  return html`
    ${topic != null && html`<${Message} key=${topic} topic=${topic} />`}
    <${Card} title="Topic tree" description=${html`<${Ancestors} branch=${branch} />`}>
      <${PagedTable} key=${branch} label="Retained messages" url=${withQuery("mqtt/retained", { branch })} field="entries"
        rowKey=${({ name }) => name} columns=${columns} empty=${empty} />
    <//>`;
}

export function Mqtt({ name }) {
  const current = name === "retained" ? name : "sessions";
  const tabs = [
    { id: "sessions", title: "Sessions", href: href("mqtt") },
    { id: "retained", title: "MQTT retained messages", href: treeLink({}) },
  ];
  return html`
    <${PageHeader} title="MQTT" />
    <${Tabs} tabs=${tabs} current=${current} />
    <${current === "retained" ? Retained : Sessions} />`;
}
