// The dependency graph around one job. It loads a page of each open node, so its cost does not grow with a group.
import { path, withQuery } from "../lib/api.js";
import { number, plural } from "../lib/format.js";
import { html, useState } from "../lib/preact.js";
import { usePages, useResource } from "../lib/resource.js";
import { Button, Card, Loaded, Segments } from "../ui/basics.js";
import { Pager } from "../ui/table.js";
import { JobState, STATES, TaskName, jobHref } from "./jobs.js";
import { gist } from "./messages.js";

const NODES_PER_PAGE = 6;
/** Number of dependencies that one request examines for a filter. */
const SCANNED_PER_REQUEST = 500;
/** Number of levels that are open at first. */
const OPEN_LEVELS = 2;

const hasFailed = ({ state, wait }) =>
  ["dead_lettered", "cancelled", "expired", "forwarded", "forgotten"].includes(state) ||
  (state === "waiting" && wait?.failed > 0 && wait.on_failure === "wait");

/** Which dependencies each view shows, and how many of them a job has. */
const VIEWS = {
  all: { matches: () => true, count: ({ sent }) => sent },
  pending: { matches: (job) => job.state !== "acked" && !hasFailed(job), count: ({ sent, acked, failed }) => sent - acked - failed },
  failed: { matches: hasFailed, count: ({ failed }) => failed },
};

/** Reads a page of the dependencies at `url` that `view` shows. Returns `{ jobs, next }`. */
async function readPage(get, url, view, from) {
  const limit = view === "all" ? NODES_PER_PAGE + 1 : SCANNED_PER_REQUEST;
  const jobs = [];
  for (;;) {
    const { dependencies, more } = await get(withQuery(url, { from, limit, results: false }));
    jobs.push(...dependencies.filter(VIEWS[view].matches));
    if (!more || jobs.length > NODES_PER_PAGE)
      return { jobs: jobs.slice(0, NODES_PER_PAGE), next: jobs[NODES_PER_PAGE]?.position };
    from = dependencies.at(-1).position + 1;
  }
}

function WaitProgress({ total, sent, acked, failed }) {
  const part = (tone, count) => count > 0 && html`<span class=${tone} style=${{ width: `${(100 * count) / total}%` }} />`;
  return html`
    <span class="meter" aria-hidden="true">${part("good", acked)}${part("bad", failed)}</span>
    <span class="muted line">
      ${number(acked)} of ${number(total)} acked${failed > 0 && `, ${number(failed)} failed`}
      ${sent < total && `, ${number(total - sent)} not sent`}
    </span>`;
}

function Node({ job, isCurrent, children }) {
  const { queue, id, state, error, wait } = job;
  const name = state ? html`<${TaskName} ...${job} />` : "Job";
  return html`
    <div class="node ${STATES[state]?.tone ?? ""}" aria-current=${isCurrent}>
      <div class="heading">
        <strong>${queue && !isCurrent ? html`<a href=${jobHref(queue, id)}>${name}</a>` : name}</strong>
        ${state && html`<${JobState} state=${state} />`}
      </div>
      <span class="muted line clipped">${queue ?? "Deleted queue"} · ${id}</span>
      ${error && html`<span class="line clipped" title=${error}>${gist(error)}</span>`}
      ${wait?.total > 0 && html`<${WaitProgress} ...${wait} />`}
      ${children}
    </div>`;
}

function Dependencies({ job, view, levels }) {
  const url = path`queues/${job.queue}/jobs/${job.id}/dependencies`;
  const read = (get, from) => readPage(get, url, view, from);
  const pages = usePages((from) => withQuery(url, { from }), ({ next }) => next, { read });
  const list = ({ jobs }) => html`
    <ul aria-label="Dependencies of job ${job.id}">
      ${jobs.map((other) => html`<li key=${other.position}><${Branch} job=${other} levels=${jobs.length > 2 ? 0 : levels - 1} /></li>`)}
      ${jobs.length === 0 && html`<li><div class="node muted">None</div></li>`}
    </ul>
    ${(pages.back || pages.forward) && html`
      <${Pager} ...${pages}>Page ${pages.number} of ${number(Math.ceil(VIEWS[view].count(job.wait) / NODES_PER_PAGE))}<//>`}`;
  return html`<div class="inputs"><${Loaded} resource=${pages}>${list}<//></div>`;
}

/** A job with its dependencies. `levels` of those are open at first. */
function Branch({ job, levels, isCurrent }) {
  const [isOpen, setOpen] = useState(levels > 0);
  const [view, setView] = useState("all");
  const count = job.queue ? (job.wait?.sent ?? 0) : 0;
  return html`
    <div class="branch">
      <${Node} job=${job} isCurrent=${isCurrent}>
        ${count > NODES_PER_PAGE && isOpen && html`
          <${Segments} label="Dependencies" options=${{ all: "All", pending: "Pending", failed: "Failed" }} value=${view} onChange=${setView} />`}
        ${count > 0 && !isCurrent && html`
          <${Button} kind="small" aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>
            ${isOpen ? "Hide" : "Show"} ${plural(count, "dependency", "dependencies")}
          <//>`}
      <//>
      ${count > 0 && isOpen && html`<${Dependencies} key=${view} job=${job} view=${view} levels=${levels} />`}
    </div>`;
}

function Dependent({ job }) {
  const { data } = useResource(path`queues/${job.queue}/jobs/${job.id}`);
  return html`<li><${Node} job=${data ?? job} /></li>`;
}

function Dependents({ jobs }) {
  const [start, setStart] = useState(0);
  const from = start < jobs.length ? start : 0;
  const turn = (to) => (to >= 0 && to < jobs.length ? () => setStart(to) : null);
  return html`
    <div class="outputs">
      <ul aria-label="Dependents">${jobs.slice(from, from + NODES_PER_PAGE).map((job) => html`<${Dependent} key=${job.id} job=${job} />`)}</ul>
      ${jobs.length > NODES_PER_PAGE && html`
        <${Pager} back=${turn(from - NODES_PER_PAGE)} forward=${turn(from + NODES_PER_PAGE)}>Page ${from / NODES_PER_PAGE + 1}<//>`}
    </div>`;
}

export function Graph({ job }) {
  const { wait, dependents = [] } = job;
  if (!wait && dependents.length === 0) return null;
  return html`
    <${Card} title="Dependencies" description="An arrow leads from a job to the one that waits for it.">
      <div class="graph" tabindex="0" role="group" aria-label="Dependency graph">
        <div class="branch">
          ${dependents.length > 0 && html`<${Dependents} jobs=${dependents} />`}
          <${Branch} job=${job} levels=${OPEN_LEVELS} isCurrent />
        </div>
      </div>
    <//>`;
}
