// The rows of consumers and of polling workers, for one queue or for all.
import { ensure, path } from "../lib/api.js";
import { NONE, age, number, plural } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useMay } from "../lib/session.js";
import { Button } from "../ui/basics.js";
import { ask } from "../ui/dialog.js";

/** The time without an ack is shown and sorted in steps of this length, so that the rows of busy consumers stand still. */
const QUIET_STEP_MS = 10_000;

/** How a consumer or a poller calls itself, as in "resizer on web-1, pid 4711". Empty if it says nothing. */
const workerName = ({ name, host, pid }) =>
  [[name, host].filter(Boolean).join(" on "), pid != null && `pid ${pid}`].filter(Boolean).join(", ");

const quietSteps = ({ stalled_ms = 0 }) => Math.floor(stalled_ms / QUIET_STEP_MS);

/** Identifies a row. The receives of one worker over HTTP are separate consumers without a server, which share a row. */
export const workerKey = ({ queue, id, label, server }) => (server == null && workerName(label) ? JSON.stringify([queue, label]) : (id ?? queue));

/** One row for each worker of a queue, with the `ids` of its consumers. Those with the longest time without an ack come first. */
export function workerRows(consumers, pollers) {
  const rows = new Map(pollers.map((poller) => [workerKey(poller), { ...poller, in_flight: 0, ids: [] }]));
  for (const consumer of consumers) {
    const row = rows.get(workerKey(consumer)) ?? { ids: [] };
    const sum = (field) => (row[field] ?? 0) + consumer[field];
    rows.set(workerKey(consumer), {
      ...row,
      ...consumer,
      ids: [...row.ids, consumer.id],
      in_flight: sum("in_flight"),
      prefetch: sum("prefetch"),
      delivered: sum("delivered"),
      stalled_ms: Math.max(row.stalled_ms ?? 0, consumer.stalled_ms),
    });
  }
  const nameOf = ({ queue, label }) => `${workerName(label)} ${queue}`;
  return [...rows.values()].sort((one, other) => quietSteps(other) - quietSteps(one) || nameOf(one).localeCompare(nameOf(other)));
}

/** Asks before disconnecting a consumer of `queue`, or all those of a row. */
export function disconnect(queue, { id, ids = [id], label, in_flight }) {
  const name = workerName(label) || `consumer ${id}`;
  ask({
    title: `Disconnect ${name}?`,
    body: html`
      <p>This ends its consumer of ${queue}${in_flight > 0 ? html`, and requeues the <strong>${plural(in_flight, "job")}</strong> that it holds` : ", which holds no job"}.</p>
      ${in_flight > 0 && html`<p>No job is lost. Each runs again once the worker has stopped it, or its lease has ended.</p>`}
      <p>The process keeps running, and may connect again. Its other consumers stay.</p>`,
    confirm: "Disconnect the worker",
    dismiss: "Keep it connected",
    danger: true,
    async action() {
      let requeued = 0;
      // A receive over HTTP ends by itself with its last lease.
      const hasEnded = (error) => (error.code === "consumer_ended" ? { requeued: 0 } : Promise.reject(error));
      for (const id of ids) requeued += (await ensure("DELETE", path`queues/${queue}/consumers/${id}`).catch(hasEnded)).requeued;
      return `Disconnected ${name}, and requeued ${plural(requeued, "job")}.`;
    },
  });
}

function Disconnect({ consumer }) {
  const mayManage = useMay("manage", "queue", consumer.queue);
  return mayManage && html`<${Button} kind="small" onClick=${() => disconnect(consumer.queue, consumer)}>Disconnect<//>`;
}

function status(consumer) {
  if (quietSteps(consumer) > 0) return html`<strong>No ack for ${age(consumer.stalled_ms)}</strong>`;
  return html`<span class="muted">${consumer.in_flight > 0 ? "Working" : consumer.servers ? "Polling" : "Idle"}</span>`;
}

/** The columns for `workerRows`. A poller has `servers`, and no `id` unless it holds leases. */
export const CONSUMER_COLUMNS = [
  {
    title: "Worker",
    kind: "name",
    cell: (consumer) => html`
      ${consumer.label.name ?? html`<span class="muted">Unnamed</span>`} <span class="faint">${consumer.ids.length > 1 ? `${consumer.ids.length} receives` : consumer.id}</span>
      <div class="narrow">${consumer.queue}<br />${status(consumer)}</div>`,
  },
  { title: "Process", kind: "name wide", cell: ({ label: { host, pid } }) => workerName({ host, pid }) || NONE },
  { title: "Status", kind: "wide", cell: status },
  {
    title: "Server",
    kind: "widest",
    cell: ({ server, servers }) => server ?? servers?.join(", ") ?? html`<span class="muted">HTTP or disconnected</span>`,
  },
  {
    title: "In flight",
    kind: "number wide",
    cell: ({ in_flight, prefetch }) =>
      html`${number(in_flight)} ${prefetch != null && html`<span class="muted">of ${number(prefetch)}</span>`}`,
  },
  { title: "Delivered", kind: "number widest", cell: ({ delivered }) => number(delivered) },
  { kind: "buttons", cell: (consumer) => consumer.id != null && html`<${Disconnect} consumer=${consumer} />` },
];
