// The first page answers, in this order: is it healthy, how is the traffic, what is stuck, and what happened.
import { path } from "../lib/api.js";
import { age, label, number, plural } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { href } from "../lib/router.js";
import { identity, useMay } from "../lib/session.js";
import { QueueName, QueueStatus, columns, diagnose, hasTraffic } from "../parts/backlog.js";
import { Events, ServerState, Verdict } from "../parts/cluster.js";
import { Link } from "../parts/detail.js";
import { History } from "../parts/history.js";
import { Card, Empty, Loaded, PageHeader, Value } from "../ui/basics.js";
import { Table } from "../ui/table.js";
import { Permissions } from "./account.js";

const ROWS = 5;
const FINDINGS_MAX = 3;
const INTERVAL_MS = 3000;

const NAME = { title: "Queue", kind: "name", cell: (queue) => html`<${QueueName} queue=${queue} />` };
const STUCK_COLUMNS = [
  NAME,
  { title: "Status", kind: "wide", cell: (queue) => html`<${QueueStatus} queue=${queue} />` },
  columns.depth,
  columns.oldest,
];
const BUSY_COLUMNS = [
  NAME,
  { ...columns.received, kind: "number" },
  { ...columns.acked, kind: "number" },
  { ...columns.depth, kind: "number wide" },
];
const SERVER_COLUMNS = [
  { title: "Server", kind: "name", cell: ({ name }) => name },
  { title: "State", cell: (server) => html`<${ServerState} server=${server} />` },
  { title: "Role", cell: ({ role }) => html`<${Value} of=${role} format=${(role) => (role ? label(role) : "–")} />` },
  { title: "Lag", kind: "number wide", cell: ({ lag }) => html`<${Value} of=${lag} format=${number} />` },
  { title: "Uptime", kind: "number wide", cell: ({ uptime_ms }) => html`<${Value} of=${uptime_ms} format=${age} />` },
];

const useQueues = (query) => useResource(`overview/queues?limit=${ROWS}&${query}`, { intervalMs: INTERVAL_MS });

function QueueCard({ title, more, resource, rows, columns, empty }) {
  return html`
    <${Card} title=${title} actions=${html`<a href=${more}>All queues</a>`}>
      <${Loaded} resource=${resource}>
        ${() => (rows.length > 0
          ? html`<${Table} label=${title} columns=${columns} rows=${rows} rowKey=${(row) => row.name} />`
          : empty)}
      <//>
    <//>`;
}

export function ServersAndEvents({ cluster, links }) {
  const link = (text) => links && html`<a href=${href("servers")}>${text}</a>`;
  return html`
    <div class="pair">
      <${Card} title="Servers" actions=${link("Details")}>
        <${Loaded} resource=${cluster}>
          ${({ servers }) => html`
            <${Table} label="Servers" columns=${SERVER_COLUMNS} rows=${servers} rowKey=${(row) => row.name} />`}
        <//>
      <//>
      <${Card} title="Recent events" actions=${link("All events")}>
        <${Loaded} resource=${cluster}>
          ${({ events, servers }) => html`<${Events} servers=${servers} events=${events.slice(0, ROWS)} />`}
        <//>
      <//>
    </div>`;
}

export function Overview({ cluster }) {
  const { monitors_cluster, namespace } = identity();
  const status = useResource(monitors_cluster ? null : "status/namespace", { intervalMs: INTERVAL_MS });
  const seesNamespace = [useMay("monitor", "queue", "*"), useMay("monitor", "client", "*")].every(Boolean);
  const [oldest, stalled, busiest] = [
    useQueues("sort=age&backlog=true"),
    useQueues("sort=stall&backlog=true"),
    useQueues("sort=rate"),
  ];

  // A stuck consumer or a full queue is more urgent than an old message.
  const isUrgent = (queue) => diagnose(queue)?.tone === "bad";
  const candidates = [...(stalled.data?.items ?? []).filter(isUrgent), ...(oldest.data?.items ?? [])];
  const stuck = [...new Map(candidates.map((queue) => [queue.name, queue])).values()].slice(0, ROWS);
  const findings = stuck
    .filter(isUrgent)
    .slice(0, FINDINGS_MAX)
    .map((queue) => {
      const finding = diagnose(queue);
      return {
        ...finding,
        tone: "warning",
        message: html`Queue <${Link} kind="queue" name=${queue.name} /> ${finding.message}`,
      };
    });
  const busy = busiest.data?.items.filter(({ stats }) => hasTraffic(stats));

  const totals = useResource(seesNamespace ? path`namespaces/${namespace}` : null, { intervalMs: INTERVAL_MS }).data;
  const counts = totals && ["queue", "topic", "client"].map((kind) => plural(totals[`${kind}s`], kind)).join(" · ");
  return html`
    <${PageHeader} title="Overview"><span class="muted">${counts}</span><//>
    <${Verdict} cluster=${monitors_cluster ? cluster : status} findings=${stalled.error ? [] : findings} />
    ${seesNamespace && html`<${History} scope=${{}} />`}
    ${!seesNamespace && monitors_cluster && html`<${History} scope=${{ scope: "cluster" }} />`}
    <div class="pair">
      <${QueueCard} title="Most stuck queues" more="${href("queues")}?sort=age"
        resource=${oldest} rows=${stuck} columns=${STUCK_COLUMNS}
        empty=${html`<${Empty} icon="circle-check" title="No queue has a backlog" />`} />
      <${QueueCard} title="Busiest queues" more="${href("queues")}?sort=rate"
        resource=${busiest} rows=${busy} columns=${BUSY_COLUMNS}
        empty=${html`<${Empty} icon="layers" title="No queue has traffic" />`} />
    </div>
    ${monitors_cluster ? html`<${ServersAndEvents} cluster=${cluster} links />` : html`<${Permissions} />`}`;
}
