// Tables and their paging.
import { withQuery } from "../lib/api.js";
import { html, useRef } from "../lib/preact.js";
import { usePages } from "../lib/resource.js";
import { Button, Icon, Loaded } from "./basics.js";

export const PAGE_SIZE = 50;
const STEADY_MS = 3000;

/**
 * Keeps rows in their places while the pointer moves over them, so that a live order cannot move a link from under it.
 * Returns the rows, and the event handlers for their container.
 */
function useSteadyRows(rows, rowKey) {
  const places = useRef(new Map());
  const steadyUntil = useRef(0);
  const place = (row) => places.current.get(rowKey(row)) ?? rows.length;
  const steady = Date.now() < steadyUntil.current ? rows.toSorted((one, other) => place(one) - place(other)) : rows;
  places.current = new Map(steady.map((row, index) => [rowKey(row), index]));
  const hold = (ms) => () => {
    steadyUntil.current = Date.now() + ms;
  };
  return [steady, { onPointerMove: hold(STEADY_MS), onPointerLeave: hold(0) }];
}

/**
 * A column is `{ title, cell(row), kind, sort }`. `kind` is any of `number`, `name`, `buttons`, and `wide` or `widest` for a
 * column that narrow windows omit. A column with a `sort` key calls `onSort` with it.
 */
export function Table({ label, columns, rows, rowKey, sort, order, onSort }) {
  const [steadyRows, handlers] = useSteadyRows(rows, rowKey);
  const heading = (column) => {
    const isSorted = column.sort && column.sort === sort;
    const title = column.kind?.includes("buttons") ? html`<span class="visually-hidden">Actions</span>` : column.title;
    return html`
      <th scope="col" class=${column.kind} aria-sort=${isSorted ? `${order}ending` : undefined}>
        ${column.sort && onSort
          ? html`
            <button type="button" onClick=${() => onSort(column.sort)}>
              ${title}<${Icon} name=${isSorted && order === "asc" ? "arrow-up" : "arrow-down"} />
            </button>`
          : title}
      </th>`;
  };
  return html`
    <div class="table">
      <table aria-label=${label}>
        <thead><tr>${columns.map(heading)}</tr></thead>
        <tbody ...${handlers}>
          ${steadyRows.map((row) => html`
            <tr key=${rowKey(row)}>
              ${columns.map(({ cell, kind }) => html`<td class=${kind}>${cell(row)}</td>`)}
            </tr>`)}
        </tbody>
      </table>
    </div>`;
}

export function Pager({ back, forward, children }) {
  return html`
    <footer class="pager">
      <span class="muted">${children}</span>
      ${(back || forward) && html`
        <div class="actions">
          <${Button} kind="small" icon="chevron-left" label="Previous page" disabled=${!back} onClick=${back} />
          <${Button} kind="small" icon="chevron-right" label="Next page" disabled=${!forward} onClick=${forward} />
        </div>`}
    </footer>`;
}

/**
 * A `Table` of the array `field` at `url`, or of what `arrange(rows, data)` makes of it. The next page starts after the
 * response's `next`, or else `positionOf` the last row, which by default is its key.
 */
export function PagedTable({ url, field, empty, positionOf, arrange = (rows) => rows, ...table }) {
  const pages = usePages(
    (after) => withQuery(url, { after, limit: PAGE_SIZE }),
    (data) => data.next ?? (data.more && (positionOf ?? table.rowKey)(data[field].at(-1))),
  );
  function content(data) {
    const rows = arrange(data[field], data);
    return html`
      ${rows.length > 0 ? html`<${Table} rows=${rows} ...${table} />` : empty}
      ${(pages.back || pages.forward) && html`<${Pager} ...${pages}>Page ${pages.number}<//>`}`;
  }
  return html`<${Loaded} resource=${pages}>${content}<//>`;
}
