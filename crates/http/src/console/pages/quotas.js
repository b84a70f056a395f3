// The cluster's quotas, and the namespaces with theirs.
import { change, ensure, path } from "../lib/api.js";
import { number, plural, size } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { identity } from "../lib/session.js";
import { Settings } from "../parts/detail.js";
import { Button, Card, Loaded, PageHeader } from "../ui/basics.js";
import { ask } from "../ui/dialog.js";
import { describe } from "../ui/form.js";
import { PagedTable } from "../ui/table.js";

const CLUSTER_FIELDS = [
  { name: "inbox_bytes", label: "Size of an inbox or queue", type: "size", required: true, half: true },
  { name: "inbox_messages", label: "Messages in an inbox or queue", type: "number", unset: "No limit", half: true },
  { name: "storage_bytes", label: "Storage of all namespaces", type: "size", unset: "No limit", half: true },
  { name: "clients", label: "Clients", type: "number", required: true, half: true },
  { name: "producers_per_client", label: "Producers per client", type: "number", required: true, half: true },
  {
    name: "producer_max_in_flight",
    label: "Unconfirmed sends per producer",
    type: "number",
    required: true,
    half: true,
  },
  { name: "producer_idle_ms", label: "Close an idle producer after", type: "duration", required: true, half: true },
  {
    name: "idempotency_window_ms",
    label: "Remember idempotency keys for",
    type: "duration",
    required: true,
    half: true,
  },
  { name: "offline_session_bytes", label: "Size of an offline MQTT session", type: "size", unset: "No limit", half: true },
  { name: "offline_bytes", label: "Size of all offline sessions", type: "size", required: true, half: true },
  {
    name: "offline_when_full",
    label: "An offline session at its limit",
    type: "select",
    half: true,
    options: { skip: "Skips new messages", reject: "Rejects the publish" },
  },
  { name: "offline_qos0", label: "Store QoS 0 for offline sessions", type: "checkbox", half: true },
];

const NAMESPACE_FIELDS = [
  { name: "storage_bytes", label: "Storage", type: "size", unset: "No limit" },
  { name: "connections", label: "Connections per server", type: "number", unset: "No limit", half: true },
  {
    name: "messages_per_second",
    label: "Messages per second per server",
    type: "number",
    unset: "No limit",
    half: true,
  },
];

const createNamespace = () =>
  ask({
    title: "Create a namespace",
    fields: [{ name: "name", label: "Name", required: true }, ...NAMESPACE_FIELDS],
    confirm: "Create namespace",
    async action({ name, ...quotas }) {
      await change("POST", "namespaces", { name, quotas });
      return `Created ${name}.`;
    },
  });

const CROSSING_FIELD = {
  name: "crosses_topics",
  label: "Topics meet amq.topic",
  type: "checkbox",
  hint: "A publish to a topic also reaches the bindings of the exchange amq.topic, and the reverse.",
};

const editNamespace = ({ name, quotas, crosses_topics }) =>
  ask({
    title: `Edit the quotas of ${name}`,
    fields: [...NAMESPACE_FIELDS, CROSSING_FIELD],
    initial: { ...quotas, crosses_topics },
    confirm: "Save",
    async action(_, { crosses_topics, ...changes }) {
      await ensure("PATCH", path`namespaces/${name}/quotas`, changes);
      if (crosses_topics !== undefined) await ensure("PATCH", path`namespaces/${name}`, { crosses_topics });
      return "Saved.";
    },
  });

const deleteNamespace = (namespace) =>
  ask({
    title: `Delete ${namespace.name}?`,
    body: html`
      <p>
        This deletes <strong>${size(namespace.stored_bytes)}</strong>:
        ${" "}${["client", "queue", "topic", "user"].map((kind) => plural(namespace[`${kind}s`], kind)).join(", ")} and all messages.
      </p>
      <p>It cannot be undone.</p>`,
    confirm: "Delete namespace",
    danger: true,
    async action() {
      await change("DELETE", path`namespaces/${namespace.name}?with_contents=true`);
      return `Deleted ${namespace.name}.`;
    },
  });

function storage({ stored_bytes, quotas: { storage_bytes } }) {
  if (storage_bytes == null) return size(stored_bytes);
  return html`<span class=${stored_bytes >= storage_bytes ? "bad" : ""}>${size(stored_bytes)}</span> <span class="muted">of ${size(storage_bytes)}</span>`;
}

const buttons = (namespace) => html`
  <${Button} kind="small quiet" icon="pencil" label="Edit the quotas of ${namespace.name}" onClick=${() => editNamespace(namespace)} />
  <${Button} kind="small quiet" icon="trash" label="Delete ${namespace.name}"
    disabled=${namespace.name === "default"} onClick=${() => deleteNamespace(namespace)} />`;

const NAMESPACE_COLUMNS = [
  { title: "Name", kind: "name", cell: ({ name }) => name },
  { title: "Queues", kind: "number widest", cell: ({ queues }) => number(queues) },
  { title: "Topics", kind: "number widest", cell: ({ topics }) => number(topics) },
  { title: "Clients", kind: "number widest", cell: ({ clients }) => number(clients) },
  { title: "Unroutable", kind: "number widest", cell: ({ unroutable }) => number(unroutable) },
  { title: "Storage", kind: "number", cell: storage },
  {
    title: "Connections",
    kind: "number wide",
    cell: ({ quotas }) => describe(NAMESPACE_FIELDS[1], quotas.connections),
  },
  {
    title: "Messages/s",
    kind: "number wide",
    cell: ({ quotas }) => describe(NAMESPACE_FIELDS[2], quotas.messages_per_second),
  },
];

export function Quotas() {
  const { monitors_cluster, administers_cluster } = identity();
  const quotas = useResource(monitors_cluster ? "quotas" : null);
  const create =
    administers_cluster && html`<${Button} kind="small" icon="plus" onClick=${createNamespace}>Create namespace<//>`;
  const settings = quotas.data
    ? html`<${Settings} title="Cluster quotas" description="A change applies at once, on all servers."
      fields=${CLUSTER_FIELDS} values=${quotas.data}
        save=${administers_cluster && ((changes) => ensure("PATCH", "quotas", changes))} />`
    : html`<${Card} title="Cluster quotas"><${Loaded} resource=${quotas} /><//>`;
  return html`
    <${PageHeader} title="Quotas" />
    ${monitors_cluster && settings}
    <${Card} title="Namespaces" description="Each has its own queues, topics, clients and users." actions=${create}>
      <${PagedTable} label="Namespaces" url="namespaces" field="namespaces" rowKey=${({ name }) => name}
        columns=${[...NAMESPACE_COLUMNS, ...(administers_cluster ? [{ kind: "buttons", cell: buttons }] : [])]} />
    <//>`;
}
