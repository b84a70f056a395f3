// Charts of the history that the servers keep.
import { withQuery } from "../lib/api.js";
import { compact, duration, number, perSecond } from "../lib/format.js";
import { html, store } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { Card, Loaded, Segments } from "../ui/basics.js";
import { Chart } from "../ui/chart.js";

const INTERVAL_MS = 5000;
/** The periods to choose from, by their number of points. */
const PERIODS = { 30: "5 min", 90: "15 min", 360: "1 hour" };
const POINTS_MIN = 30;

const points = store("360");

/** Omits the time before the first value, so that a young cluster's lines fill the chart. */
function trim({ times, series }) {
  const first = series.backlog.findIndex((value) => value != null);
  const start = Math.max(0, Math.min(first, times.length - POINTS_MIN));
  return { times: times.slice(start), values: (name) => series[name].slice(start) };
}

function Charts({ history, scope }) {
  const { times, values } = trim(history);
  const line = (label, color, name) => ({ label, color, values: values(name) });
  const rates = scope.topic
    ? [line("Published", "blue", "received_per_second")]
    : [
        line("In", "blue", "received_per_second"),
        line("Acked", "teal", "acked_per_second"),
        line("Dead-lettered", "rose", "dead_lettered_per_second"),
      ];
  const latencies = [line("p99", "violet", "latency_p99_ms"), line("Median", "grey", "latency_p50_ms")];
  const isWhole = !scope.queue && !scope.topic && !scope.client;
  return html`
    <div class="charts">
      <${Chart} title="Message rate" times=${times} series=${rates} format=${perSecond} formatAxis=${compact} />
      <${Chart} title=${scope.topic ? "Stored messages" : "Backlog"} times=${times}
        series=${[line("Messages", "ochre", "backlog")]} format=${number} formatAxis=${compact} />
      ${isWhole && html`<${Chart} title="Publish ack latency" times=${times} series=${latencies} format=${duration} />`}
    </div>`;
}

/** `scope` holds the query of `/v1/history`, such as `{ queue: "jobs" }`. */
export function History({ scope }) {
  const resource = useResource(withQuery("history", { ...scope, points: points.use() }), {
    intervalMs: INTERVAL_MS,
    keep: true,
  });
  return html`
    <section class="history" aria-label="Traffic">
      <header><h2>Traffic</h2><${Segments} label="Period" options=${PERIODS} value=${points.get()} onChange=${points.set} /></header>
      ${resource.data
        ? html`<${Charts} history=${resource.data} scope=${scope} />`
        : html`<${Card}><${Loaded} resource=${resource} /><//>`}
    </section>`;
}
