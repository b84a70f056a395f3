// The cluster's health, its servers and its events, from `/v1/cluster`. `Verdict` also takes `/v1/status/namespace`.
import { label, plural } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { Badge, Empty, Icon, TONE_ICONS, Time } from "../ui/basics.js";
import { Message, ProblemItem, SEVERITY_TONES } from "./problems.js";

const HEALTH_TONES = { healthy: "good", degraded: "warning", unavailable: "bad" };
const STATE_TONES = {
  serving: "good",
  up: "good",
  drained: "info",
  starting: "info",
  not_started: "info",
  catching_up: "warning",
};

const isOnlyWorkDegraded = ({ health, work_health }) => health === "healthy" && work_health === "degraded";

const namesOf = (servers = []) => servers.map(({ name }) => name);

/** The worse of the verdicts on the servers and on the work, as `{ word, tone, icon }`. Outdated data says nothing about the cluster's health now. */
export function healthOf({ data, error }) {
  if (error) return { word: "No contact", tone: "bad", icon: "wifi-off" };
  if (!data) return { word: "Checking…", tone: "", icon: "info" };
  const health = isOnlyWorkDegraded(data) ? "degraded" : data.health;
  const tone = HEALTH_TONES[health];
  return { word: label(health), tone, icon: TONE_ICONS[tone] };
}

function title(data) {
  if (isOnlyWorkDegraded(data)) return "Work degraded";
  return `${data.namespace ? "Namespace" : "Cluster"} ${data.health}`;
}

/** The verdict, and the server's problems in its order, each with what to do. */
export function Verdict({ cluster }) {
  const { data, error } = cluster;
  const { word, tone, icon } = healthOf(cluster);
  const current = error ? undefined : data;
  const problems = current?.problems ?? [];
  const names = namesOf(data?.servers);
  return html`
    <section class="card verdict ${tone}" aria-label="Health">
      <header>
        <${Icon} name=${icon} />
        <div role="status">
          <h2>${current ? title(data) : word}</h2>
          <p>
            ${error
              ? `The cluster's health is unknown: ${error.message}.`
              : html`<${Message} text=${data?.headline ?? "asking the servers"} names=${data && isOnlyWorkDegraded(data) ? [] : names} />`}
          </p>
        </div>
        ${current?.servers && html`
          <dl>
            <div><dt>Voters up</dt><dd>${data.voters_reachable} of ${data.voters}</dd></div>
            <div><dt>Leader</dt><dd>${data.leader ?? "None"}</dd></div>
            <div><dt>Term</dt><dd>${data.term}</dd></div>
          </dl>`}
      </header>
      ${problems.length > 0 && html`
        <ul class="problems" aria-label=${plural(problems.length, "problem")}>
          ${problems.map((problem) => html`
            <${ProblemItem} key=${[problem.code, problem.server, problem.namespace, problem.queue ?? problem.message].join()} problem=${problem} servers=${names} />`)}
        </ul>`}
    </section>`;
}

export const ServerState = ({ server }) =>
  html`<${Badge} tone=${STATE_TONES[server.state] ?? "bad"}>${label(server.state)}<//>`;

export function Events({ events, servers }) {
  if (events.length === 0) return html`<${Empty} title="No events">Elections, failures and drains appear here.<//>`;
  return html`
    <ol class="events">
      ${events.map(({ time, severity, message }) => html`
        <li class=${severity === "info" ? "" : SEVERITY_TONES[severity]}>
          <${Icon} name=${TONE_ICONS[SEVERITY_TONES[severity]]} />
          <p><${Message} text=${message} names=${namesOf(servers)} /></p>
          <${Time} at=${time} />
        </li>`)}
    </ol>`;
}
