// What a backlog means: when it deserves attention, and how it is shown.
import { age, number, plural, rate, size } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { Badge, Figures, Value } from "../ui/basics.js";
import { Link } from "./detail.js";

/** A consumer is stuck once it has held leases this long without settling one. It is the default lease. */
export const STUCK_MS = 30_000;
/** A backlog stands out once its oldest message is this old. */
const OLD_MS = 60_000;
const NEARLY_FULL = 0.9;

export const depthOf = (stats) => stats.ready + stats.in_flight + stats.blocked + stats.retrying;

export const hasTraffic = (stats) => stats.received_per_minute + stats.acked_per_minute > 0;

export const ageTone = (stats) => (stats.oldest_age_ms >= OLD_MS ? "warning" : undefined);

/** Returns what is wrong with a row of `/v1/overview/queues` as `{ tone, label, message, action }`, or nothing. */
export function diagnose({ depth, stats, paused, dead_letter, fullness, stalled_ms, stalled_consumer }) {
  const finding = (tone, label, message, action) => ({ tone, label, message, action });
  const waiting = `${plural(depth, "message")} waiting, the oldest for ${age(stats.oldest_age_ms)}`;
  if (fullness >= NEARLY_FULL) {
    const label = fullness >= 1 ? "Full" : `${Math.floor(fullness * 100)}% full`;
    return finding(
      "bad",
      label,
      `is ${label.toLowerCase()}`,
      "Add consumers or raise its limits. A full queue rejects or drops messages.",
    );
  }
  if (stalled_ms >= STUCK_MS && stalled_consumer) {
    const { server, in_flight } = stalled_consumer;
    const holder = `It holds ${plural(in_flight, "message")}${server ? ` and is connected to ${server}` : ""}.`;
    const action = `${holder} Restart it if its work should not take this long.`;
    return finding("bad", "Stuck consumer", `has a consumer that has acked nothing for ${age(stalled_ms)}`, action);
  }
  if (paused)
    return finding("info", "Paused", "is paused", "It accepts messages, but delivers none until it is resumed.");
  if (dead_letter && depth > 0) {
    return finding(
      "warning",
      "Dead letters",
      `holds ${plural(depth, "failed message")}`,
      "Read why they failed, fix the cause, and redrive them.",
    );
  }
  if (!ageTone(stats)) return undefined;
  // A consumer over HTTP is attached only while it holds leases.
  if (stats.consumers === 0 && stats.acked_per_minute === 0)
    return finding("warning", "No consumers", `has no consumers and ${waiting}`, "Start a consumer.");
  const surplus = stats.acked_per_minute - stats.received_per_minute;
  const action =
    surplus > 0
      ? `At the current rates it is empty in ${age((depth / surplus) * 60_000)}.`
      : "Its backlog is not shrinking. Add consumers.";
  return finding("warning", "Behind", `has ${waiting}`, action);
}

export function QueueStatus({ queue }) {
  const finding = diagnose(queue);
  if (finding) return html`<${Badge} tone=${finding.tone}>${finding.label}<//>`;
  return html`<span class="muted">${hasTraffic(queue.stats) ? "Flowing" : "Idle"}</span>`;
}

/** A link to a queue. A narrow window has no column for the status, and shows a problem below the name. */
export function QueueName({ queue }) {
  return html`
    <${Link} kind="queue" name=${queue.name} />
    ${diagnose(queue) && html`<div class="narrow"><${QueueStatus} queue=${queue} /></div>`}`;
}

/** A count with a bar. The scale is logarithmic and fixed, so that bars compare across pages: a million fills it. */
export function Depth({ count, tone = "" }) {
  const width = `${Math.min(Math.log10(count + 1) / 6, 1) * 100}%`;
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
    cell: ({ depth, stats }) => html`<${Depth} count=${depth} tone=${ageTone(stats)} />`,
  },
  oldest: {
    title: "Oldest",
    kind: "number",
    sort: "age",
    cell: ({ stats }) => html`<${Value} of=${stats.oldest_age_ms} format=${age} tone=${ageTone(stats)} />`,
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

/** The key figures of a queue or an inbox, followed by `more`. */
export function BacklogFigures({ stats, more }) {
  const parts = { ready: stats.ready, "in flight": stats.in_flight, blocked: stats.blocked, retrying: stats.retrying };
  const breakdown = Object.entries(parts)
    .filter(([, count]) => count > 0)
    .map(([state, count]) => `${number(count)} ${state}`.replaceAll(" ", "\u00a0"));
  return html`
    <${Figures} figures=${[
      { label: "Backlog", value: number(depthOf(stats)), note: breakdown.join(", ") || "empty" },
      {
        label: "Oldest message",
        value: age(stats.oldest_age_ms),
        tone: ageTone(stats),
        note: `${size(stats.bytes)} stored`,
      },
      { label: "In", value: rate(stats.received_per_minute), note: `${number(stats.counters.received)} in total` },
      { label: "Acked", value: rate(stats.acked_per_minute), note: `${number(stats.counters.acked)} in total` },
      ...more,
    ]} />`;
}
