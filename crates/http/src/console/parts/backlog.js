// How a backlog is shown. Whether it is a problem is the server's decision.
import { age, label, number, rate, size } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { Badge, Figures, Value } from "../ui/basics.js";
import { Link } from "./detail.js";
import { problemTone } from "./problems.js";

const NEARLY_FULL = 0.9;
const LIMITS = { rate: "Rate limited", concurrency: "Concurrency limited", results: "Results full" };

export const depthOf = (stats) => stats.ready + stats.in_flight + stats.blocked + stats.retrying;

/** The messages that are not due yet. `stats.delayed` also counts the jobs that wait for others. */
export const delayedOf = ({ stats, waiting = 0 }) => stats.delayed - waiting;

export const hasTraffic = (stats) => stats.received_per_minute + stats.acked_per_minute > 0;

/** What a row of `/v1/overview/queues` is doing, without judging it. */
function activity({ depth, stats, paused, dead_letter, limited_by }) {
  if (paused) return "Paused";
  if (limited_by) return LIMITS[limited_by];
  if (stats.acked_per_minute > 0) return "Flowing";
  if (stats.in_flight > 0) return "Running";
  if (depth > 0 && dead_letter) return "Dead letters";
  if (depth > 0) return stats.received_per_minute > 0 ? "Filling" : "Not moving";
  return "Idle";
}

/** The worst of the queue's `problems`, or else what it is doing. */
export function QueueStatus({ queue, problems: [worst] }) {
  if (!worst) return html`<span class="muted">${activity(queue)}</span>`;
  return html`<span title=${worst.message}><${Badge} tone=${problemTone(worst)}>${label(worst.code)}${worst.muted && ", muted"}<//></span>`;
}

/** The columns with a queue's name and its status. A narrow window has no column for the status, and shows a problem below the name. */
export function queueColumns(problemsOf) {
  const status = (queue) => html`<${QueueStatus} queue=${queue} problems=${problemsOf(queue.name)} />`;
  const name = (queue) => html`
    <${Link} kind="queue" name=${queue.name} />
    ${problemsOf(queue.name).length > 0 && html`<div class="narrow">${status(queue)}</div>`}`;
  return {
    name: { title: "Queue", kind: "name", sort: "name", cell: name },
    status: { title: "Status", kind: "wide", cell: status },
  };
}

/**
 * A count with a bar. The scale is logarithmic and fixed, so that bars compare across pages: a million fills it. The bar
 * is never shorter than `fullness`, the used part of a limit.
 */
export function Depth({ count, fullness = 0, tone = "" }) {
  const width = `${Math.min(Math.max(Math.log10(count + 1) / 6, fullness), 1) * 100}%`;
  return html`
    <span class="depth ${tone}">
      <${Value} of=${count} format=${number} />
      <span class="bar" aria-hidden="true"><span style=${{ width }} /></span>
    </span>`;
}

/** The columns that queues and inboxes share. */
export const columns = {
  depth: {
    title: "Backlog",
    kind: "number",
    sort: "depth",
    cell: ({ depth, fullness }) => html`<${Depth} count=${depth} fullness=${fullness} tone=${fullness >= NEARLY_FULL ? "bad" : ""} />`,
  },
  delayed: {
    title: "Delayed",
    kind: "number widest",
    cell: (row) => html`<${Value} of=${delayedOf(row)} format=${number} />`,
  },
  oldest: {
    title: "Oldest",
    kind: "number",
    sort: "age",
    cell: ({ stats }) => html`<${Value} of=${stats.oldest_age_ms} format=${age} />`,
  },
  received: {
    title: "In",
    kind: "number wide",
    sort: "rate",
    cell: ({ stats }) => html`<${Value} of=${stats.received_per_minute} format=${rate} />`,
  },
  acked: {
    title: "Acked",
    kind: "number wide",
    cell: ({ stats }) => html`<${Value} of=${stats.acked_per_minute} format=${rate} />`,
  },
};

/** The key figures of a queue or an inbox, followed by `more`. `waiting` of `stats.delayed` wait for other jobs. */
export function BacklogFigures({ stats, waiting = 0, more }) {
  const { ready, in_flight, blocked, retrying, delayed, suspended } = stats;
  const parts = { ready, "in flight": in_flight, blocked, retrying };
  const breakdown = Object.entries(parts)
    .filter(([, count]) => count > 0)
    .map(([state, count]) => `${number(count)} ${state}`.replaceAll(" ", "\u00a0"));
  return html`
    <${Figures} figures=${[
      { label: "Backlog", value: number(depthOf(stats)), note: breakdown.join(", ") || "empty" },
      delayed > 0 && {
        label: waiting === 0 ? "Delayed" : waiting === delayed ? "Waiting" : "Waiting or delayed",
        value: number(delayed),
        note: waiting === 0 ? "not due yet" : waiting === delayed ? "for other jobs" : `${number(waiting)} waiting, ${number(delayed - waiting)} delayed`,
      },
      suspended > 0 && { label: "Suspended", value: number(suspended), note: "held for a disabled or expired owner" },
      { label: "Oldest message", value: age(stats.oldest_age_ms), note: `${size(stats.bytes)} stored` },
      { label: "In", value: rate(stats.received_per_minute), note: `${number(stats.counters.received)} in total` },
      { label: "Acked", value: rate(stats.acked_per_minute), note: `${number(stats.counters.acked)} in total` },
      ...more,
    ]} />`;
}
