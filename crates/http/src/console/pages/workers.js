// The workers of all queues.
import { withQuery } from "../lib/api.js";
import { html } from "../lib/preact.js";
import { usePages } from "../lib/resource.js";
import { CONSUMER_COLUMNS, workerKey, workerRows } from "../parts/consumers.js";
import { Link } from "../parts/detail.js";
import { Card, Empty, Loaded, PageHeader } from "../ui/basics.js";
import { Pager, Table } from "../ui/table.js";

/** The most that the API allows, so that the order by time without an ack usually covers all workers. */
const CONSUMERS_PER_PAGE = 500;

const COLUMNS = CONSUMER_COLUMNS.toSpliced(2, 0, {
  title: "Queue",
  kind: "name wide",
  cell: ({ queue }) => html`<${Link} kind="queue" name=${queue} />`,
});

export function Workers() {
  const pages = usePages(
    (last) => withQuery("workers", { after_queue: last?.queue, after: last?.id, limit: CONSUMERS_PER_PAGE }),
    ({ consumers, more }) => more && consumers.at(-1),
  );
  function content({ consumers, pollers }) {
    const rows = workerRows(consumers, pollers);
    return html`
      ${rows.length > 0
        ? html`<${Table} label="Workers" columns=${COLUMNS} rows=${rows} rowKey=${workerKey} />`
        : html`<${Empty} icon="cpu" title="No workers">No worker is connected to a queue, or has polled one in the last seconds.<//>`}
      ${(pages.back || pages.forward) && html`<${Pager} ...${pages}>Page ${pages.number}<//>`}`;
  }
  return html`
    <${PageHeader} title="Workers" description="A worker has a row for each queue that it consumes. Those without a recent ack come first." />
    <${Card}><${Loaded} resource=${pages}>${content}<//><//>`;
}
