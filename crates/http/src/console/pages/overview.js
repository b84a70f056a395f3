// The first page answers, in this order: is it healthy, what is wrong, how is the traffic, and what happened.
import { path } from "../lib/api.js";
import { age, label, number, plural } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { href } from "../lib/router.js";
import { identity, useMay } from "../lib/session.js";
import { columns, hasTraffic, queueColumns } from "../parts/backlog.js";
import { Events, ServerState, Verdict } from "../parts/cluster.js";
import { Link } from "../parts/detail.js";
import { History } from "../parts/history.js";
import { useQueueProblems } from "../parts/problems.js";
import { Card, Empty, Loaded, PageHeader, Value } from "../ui/basics.js";
import { Table } from "../ui/table.js";
import { Permissions } from "./account.js";

const ROWS = 5;
const INTERVAL_MS = 3000;

const RATE_COLUMNS = [
  { ...columns.received, kind: "number" },
  { ...columns.acked, kind: "number" },
  { ...columns.depth, kind: "number wide" },
];
const INBOX_COLUMNS = [
  { title: "Client", kind: "name", cell: ({ name }) => html`<${Link} kind="client" name=${name} />` },
  { title: "State", kind: "wide", cell: ({ state }) => html`<span class="muted">${label(state)}</span>` },
  columns.depth,
  columns.oldest,
];
const SERVER_COLUMNS = [
  { title: "Server", kind: "name", cell: ({ name }) => name },
  { title: "State", cell: (server) => html`<${ServerState} server=${server} />` },
  { title: "Role", cell: ({ role }) => html`<${Value} of=${role} format=${(role) => (role ? label(role) : "–")} />` },
  { title: "Lag", kind: "number wide", cell: ({ lag }) => html`<${Value} of=${lag} format=${number} />` },
  { title: "Uptime", kind: "number wide", cell: ({ uptime_ms }) => html`<${Value} of=${uptime_ms} format=${age} />` },
];

const useListing = (kind, query) => useResource(`overview/${kind}?${query}`, { intervalMs: INTERVAL_MS });

function ListCard({ title, kind = "queues", sort, resource, rows, columns, empty }) {
  return html`
    <${Card} title=${title} actions=${html`<a href="${href(kind)}?sort=${sort}">All ${kind}</a>`}>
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
  const queue = queueColumns(useQueueProblems());
  const deepest = useListing("queues", `sort=depth&backlog=true&limit=${ROWS}`);
  const busiest = useListing("queues", `sort=rate&limit=${ROWS}`);
  const inboxes = useListing("clients", `sort=depth&backlog=true&limit=${ROWS}`);

  const fullest = inboxes.data?.items ?? [];
  const busy = busiest.data?.items.filter(({ stats }) => hasTraffic(stats));

  const totals = useResource(seesNamespace ? path`namespaces/${namespace}` : null, { intervalMs: INTERVAL_MS }).data;
  const counts = totals && ["queue", "topic", "client"].map((kind) => plural(totals[`${kind}s`], kind)).join(" · ");
  return html`
    <${PageHeader} title="Overview"><span class="muted">${counts}</span><//>
    <${Verdict} cluster=${monitors_cluster ? cluster : status} />
    ${seesNamespace && html`<${History} scope=${{}} />`}
    ${!seesNamespace && monitors_cluster && html`<${History} scope=${{ scope: "cluster" }} />`}
    <div class="pair">
      <${ListCard} title="Largest backlogs" sort="depth"
        resource=${deepest} rows=${deepest.data?.items} columns=${[queue.name, queue.status, columns.depth, columns.oldest]}
        empty=${html`<${Empty} icon="circle-check" title="No queue has a backlog" />`} />
      <${ListCard} title="Busiest queues" sort="rate"
        resource=${busiest} rows=${busy} columns=${[queue.name, ...RATE_COLUMNS]}
        empty=${html`<${Empty} icon="layers" title="No queue has traffic" />`} />
    </div>
    ${fullest.length > 0 && html`
      <${ListCard} title="Fullest inboxes" kind="clients" sort="depth" resource=${inboxes} rows=${fullest} columns=${INBOX_COLUMNS} />`}
    ${monitors_cluster ? html`<${ServersAndEvents} cluster=${cluster} links />` : html`<${Permissions} />`}`;
}
