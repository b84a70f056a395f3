// What the namespace and its users store. `?account=` selects an account, and `&kind=` lists its objects.
import { change, path, withQuery } from "../lib/api.js";
import { NONE, label, number, plural, size } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { href, route } from "../lib/router.js";
import { identity, isAdmin } from "../lib/session.js";
import { Delayed } from "../parts/messages.js";
import { Badge, Button, Card, Empty, Loaded, PageHeader } from "../ui/basics.js";
import { ask } from "../ui/dialog.js";
import { PagedTable, Table } from "../ui/table.js";

/** `restante status` reports a limit from this fraction. */
const NEAR_LIMIT = 0.9;
/** The kinds that are deleted one by one, through the routes of the same names. */
const ACCESS_KINDS = ["users", "roles", "tokens"];
/** The only kind that cannot be listed. */
const RESULTS = "operation-results";

const words = (kind) => kind.replaceAll("-", " ");
const largestFirst = (kinds) => kinds.toSorted((one, other) => other.bytes - one.bytes);

function owner({ user, external, foreign, deleted }) {
  const notes = [external && "JWT", foreign && "cluster admin", deleted && "deleted"].filter(Boolean);
  return `${user ?? "The namespace"}${notes.length > 0 ? ` (${notes.join(", ")})` : ""}`;
}

function ofLimit(used, limit, format) {
  if (limit == null) return format(used);
  return html`<span class=${used >= NEAR_LIMIT * limit ? "bad" : ""}>${format(used)}</span> <span class="muted">of ${format(limit)}</span>`;
}

const stored = ({ stored_bytes, storage_limit }) => ofLimit(stored_bytes, storage_limit, size);

function holdings(account) {
  return largestFirst(account.usage.kinds).map(({ kind, count, bytes }) => {
    const link = withQuery(href("usage"), { account: account.id, kind });
    const title = label(words(kind));
    return html`
      <div>
        ${kind === RESULTS ? title : html`<a href=${link}>${title}</a>`}
        ${" "}<span class="muted">${number(count)} · ${size(bytes)}</span>
      </div>`;
  });
}

function suspensions({ suspended_objects, suspended_messages }) {
  const count = suspended_objects + suspended_messages;
  return count > 0 && html`<div><${Badge} tone="warning">${number(count)} suspended<//></div>`;
}

const KIND_COLUMNS = [
  { title: "Kind", kind: "name", cell: ({ kind }) => label(words(kind)) },
  { title: "Count", kind: "number", cell: ({ count, limit }) => ofLimit(count, limit, number) },
  { title: "Stored", kind: "number", cell: ({ bytes }) => size(bytes) },
];

const ACCOUNT_COLUMNS = [
  { title: "User", kind: "name", cell: (account) => html`${owner(account)}${suspensions(account)}` },
  { title: "Holds", cell: holdings },
  { title: "Stored", kind: "number wide", cell: ({ usage }) => stored(usage) },
];

const NAMESPACE_COLUMNS = [
  { title: "Name", kind: "name", cell: ({ name }) => html`<a href=${path`./?namespace=${name}` + href("usage")}>${name}</a>` },
  { title: "Stored", kind: "number", cell: ({ stored_bytes, quotas }) => ofLimit(stored_bytes, quotas.storage_bytes, size) },
];

const remove = (what, url) =>
  ask({
    title: `Delete ${what}?`,
    body: html`<p>This deletes <strong>${what}</strong>, with any messages and dependent objects. It cannot be undone.</p>`,
    confirm: "Delete",
    danger: true,
    action: async () => `Deleted ${plural((await change("DELETE", url))?.removed ?? 1, "object")}.`,
  });

/** The objects of one kind and account. Tokens come from their own route, because revoking one needs its id. */
function Objects({ url, kind }) {
  const isTokens = kind === "tokens";
  const fromTokens = (tokens) => tokens.map(({ id, user }) => ({ id, name: user, detail: id }));
  function deleteButton({ id, key, name, detail }) {
    const what = detail ? `${detail} of ${name}` : name;
    const target = ACCESS_KINDS.includes(kind) ? path`${kind}/${id ?? name}` : withQuery(url, { key });
    return html`<${Button} kind="small quiet" icon="trash" label="Delete ${what}" onClick=${() => remove(what, target)} />`;
  }
  const columns = [
    {
      title: "Name",
      kind: "name",
      cell: ({ name, suspended }) => html`${name} ${suspended && html`<${Badge} tone="warning">Suspended<//>`}`,
    },
    { title: "Detail", kind: "name", cell: ({ detail }) => detail ?? NONE },
    !isTokens && { title: "Stored", kind: "number", cell: ({ bytes }) => size(bytes) },
    isAdmin() && { kind: "buttons", cell: deleteButton },
  ];
  const source = isTokens ? { url: "tokens", field: "tokens", arrange: fromTokens } : { url, field: "objects" };
  return html`
    <${Card}>
      <${PagedTable} label="Objects" ...${source} columns=${columns.filter(Boolean)} rowKey=${({ id, key }) => id ?? key}
        empty=${html`<${Empty} title="No ${words(kind)}" />`} />
    <//>`;
}

function Holding({ account, kind }) {
  const url = withQuery("usage/objects", { account, kind });
  const holder = account.match(/^(?:foreign:)?[^:]+:(.*)$/s)?.[1] ?? "the namespace";
  const what = `${words(kind)} of ${holder}`;
  const isDelayed = kind === "delayed-messages";
  return html`
    <${PageHeader} title="${label(words(kind))} of ${holder}" parent=${{ title: "Usage", href: href("usage") }}
      description=${isDelayed && "The list includes the messages of other users, which Delete all keeps."}>
      ${isAdmin() && !ACCESS_KINDS.includes(kind) && html`
        <${Button} kind="danger" icon="trash" onClick=${() => remove(`all ${what}`, url)}>Delete all<//>`}
    <//>
    ${isDelayed ? html`<${Delayed} query=${{}} />` : html`<${Objects} key=${url} url=${url} kind=${kind} />`}`;
}

function Totals() {
  const usage = useResource("usage");
  const empty = html`<${Empty} title="Nothing is stored" />`;
  return html`
    <${PageHeader} title="Usage"><span>${usage.data && stored(usage.data)}</span><//>
    <${Card} title="By kind" description="A message counts towards the inbox, queue or retained topic that holds it.">
      <${Loaded} resource=${usage}>
        ${({ kinds }) => (kinds.length > 0
          ? html`<${Table} label="Kinds" columns=${KIND_COLUMNS} rows=${largestFirst(kinds)} rowKey=${({ kind }) => kind} />`
          : empty)}
      <//>
    <//>
    <${Card} title=${isAdmin() ? "By user" : "Yours"} description="An object is charged to the user who created it.">
      <${PagedTable} label="Accounts" url="usage/accounts" field="accounts" columns=${ACCOUNT_COLUMNS}
        rowKey=${({ id }) => id} empty=${empty} />
    <//>
    ${identity().administers_cluster && html`
      <${Card} title="All namespaces">
        <${PagedTable} label="Namespaces" url="namespaces" field="namespaces" columns=${NAMESPACE_COLUMNS}
          rowKey=${({ name }) => name} />
      <//>`}`;
}

export function Usage() {
  const { account, kind } = route.use().query;
  return account && kind ? html`<${Holding} account=${account} kind=${kind} />` : html`<${Totals} />`;
}
