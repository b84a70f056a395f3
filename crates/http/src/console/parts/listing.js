// The searchable tables of queues, topics and clients. The server searches, sorts and pages, and the route holds the query.
import { withQuery } from "../lib/api.js";
import { number } from "../lib/format.js";
import { html, useEffect, useRef, useState } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { route, setQuery } from "../lib/router.js";
import { Button, Card, Empty, Icon, Loaded, Segments } from "../ui/basics.js";
import { PAGE_SIZE, Pager, Table } from "../ui/table.js";

const TYPING_DELAY_MS = 150;
/** The highest `offset` that the API accepts. */
const OFFSET_MAX = 100_000;

/** Returns the row of one of the `kind`, such as `queues`, once it has loaded. */
export const useRow = (kind, name) => useResource(withQuery(`overview/${kind}`, { name })).data?.items[0];

/** The attributes of an input that edits the route's query parameter `name`, once the user pauses. */
export function useTypedQuery(name) {
  const value = route.use().query[name] ?? "";
  const [typed, setTyped] = useState(null);
  useEffect(() => {
    if (typed === null) return;
    const timer = setTimeout(() => {
      setQuery({ [name]: typed, page: null });
      setTyped(null);
    }, TYPING_DELAY_MS);
    return () => clearTimeout(timer);
  }, [typed]);
  return { value: typed ?? value, onInput: (event) => setTyped(event.target.value) };
}

function Search({ label }) {
  const input = useRef();
  useEffect(() => {
    function focus(event) {
      if (event.key !== "/" || event.target.closest("input, textarea, select, dialog")) return;
      event.preventDefault();
      input.current.select();
    }
    addEventListener("keydown", focus);
    return () => removeEventListener("keydown", focus);
  }, []);
  return html`
    <div class="search">
      <${Icon} name="search" />
      <input ref=${input} type="search" aria-label=${label} aria-keyshortcuts="/" placeholder=${label}
        maxlength="255" spellcheck=${false} ...${useTypedQuery("search")} />
      <kbd aria-hidden="true">/</kbd>
    </div>`;
}

/** `filters` holds `{ title, query }` by id, starting with `all`. `summary(totals)` describes the rows that match. */
export function Listing({ kind, columns, filters, defaultSort, summary, empty }) {
  const { query } = route.use();
  const search = query.search ?? "";
  const sort = columns.some((column) => column.sort && column.sort === query.sort) ? query.sort : defaultSort;
  const firstOrder = (key) => (key === "name" ? "asc" : "desc");
  const order = ["asc", "desc"].includes(query.order) ? query.order : firstOrder(sort);
  const filter = Object.hasOwn(filters, query.filter) ? query.filter : "all";
  const page = Math.max(1, parseInt(query.page) || 1);
  const offset = (page - 1) * PAGE_SIZE;
  const url = withQuery(`overview/${kind}`, {
    search,
    sort,
    order,
    offset,
    limit: PAGE_SIZE,
    ...filters[filter].query,
  });
  const resource = useResource(url, { keep: true });

  const onSort = (key) =>
    setQuery({ sort: key, order: key === sort ? { asc: "desc", desc: "asc" }[order] : firstOrder(key), page: null });
  const turn = (pages) => () => setQuery({ page: page + pages });
  const titles = Object.fromEntries(Object.entries(filters).map(([id, { title }]) => [id, title]));
  const showAll = html`<${Button} onClick=${() => setQuery({ search: null, filter: null, page: null })}>Show all ${kind}<//>`;

  function rows({ total, totals, items, approximate }) {
    if (items.length === 0)
      return search || filter !== "all" || page > 1
        ? html`<${Empty} icon="search" title="No ${kind} match" action=${showAll} />`
        : empty;
    const hasMore = offset + PAGE_SIZE < total && offset + PAGE_SIZE <= OFFSET_MAX;
    return html`
      <${Table} label=${kind} columns=${columns} rows=${items} rowKey=${(row) => row.name}
        sort=${sort} order=${order} onSort=${onSort} />
      <${Pager} back=${page > 1 ? turn(-1) : null} forward=${hasMore ? turn(1) : null}>
        ${number(offset + 1)}–${number(offset + items.length)} of ${number(total)} · ${summary(totals)}
        ${approximate && " · the order is still approximate"}
      <//>`;
  }
  return html`
    <${Card}>
      <div class="toolbar">
        <${Search} label="Search ${kind}" />
        <${Segments} label="Filter" options=${titles} value=${filter} onChange=${(filter) => setQuery({ filter, page: null })} />
      </div>
      <div aria-busy=${Boolean(resource.isLoading)}><${Loaded} resource=${resource}>${rows}<//></div>
    <//>`;
}
