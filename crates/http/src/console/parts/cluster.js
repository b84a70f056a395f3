// The cluster's health, its servers and its events, from `/v1/cluster`. `Verdict` also takes `/v1/status/namespace`.
import { label, plural } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { Badge, Empty, Icon, Prose, TONE_ICONS, Time } from "../ui/basics.js";

const HEALTH_TONES = { healthy: "good", degraded: "warning", unavailable: "bad" };
const SEVERITY_TONES = { critical: "bad", warning: "warning", info: "info" };
const STATE_TONES = {
  serving: "good",
  up: "good",
  drained: "info",
  starting: "info",
  not_started: "info",
  catching_up: "warning",
};

/** The health in a resource as `{ word, tone, icon }`. Outdated data says nothing about the cluster's health now. */
export function healthOf({ data, error }) {
  if (error) return { word: "No contact", tone: "bad", icon: "wifi-off" };
  if (!data) return { word: "Checking…", tone: "", icon: "info" };
  const tone = HEALTH_TONES[data.health];
  return { word: label(data.health), tone, icon: TONE_ICONS[tone] };
}

/** Capitalizes a message of the cluster, unless it starts with a server's name. */
function Message({ text, servers = [] }) {
  const startsWithName = servers.some(({ name }) => text.startsWith(name) && !/\w/.test(text.charAt(name.length)));
  return html`<${Prose} text=${startsWithName ? text : text.charAt(0).toUpperCase() + text.slice(1)} />`;
}

/** The verdict and its problems, each with what to do. `findings` are further ones, as `{ tone, message, action }`. */
export function Verdict({ cluster, findings = [] }) {
  const { data, error } = cluster;
  const { word, tone, icon } = healthOf(cluster);
  const current = error ? undefined : data;
  const problems = (current?.problems ?? []).map(({ severity, message, action }) => ({
    tone: SEVERITY_TONES[severity],
    message: html`<${Message} text=${message} servers=${data.servers} />`,
    action: html`<${Prose} text=${action} />`,
  }));
  const all = [...problems, ...(current ? findings : [])];
  return html`
    <section class="card verdict ${tone}" aria-label="Health">
      <header>
        <${Icon} name=${icon} />
        <div role="status">
          <h2>${current ? `${data.namespace ? "Namespace" : "Cluster"} ${data.health}` : word}</h2>
          <p>
            ${error
              ? `The cluster's health is unknown: ${error.message}.`
              : html`<${Message} text=${data?.headline ?? "asking the servers"} servers=${data?.servers} />`}
          </p>
        </div>
        ${current?.servers && html`
          <dl>
            <div><dt>Voters up</dt><dd>${data.voters_reachable} of ${data.voters}</dd></div>
            <div><dt>Leader</dt><dd>${data.leader ?? "None"}</dd></div>
            <div><dt>Term</dt><dd>${data.term}</dd></div>
          </dl>`}
      </header>
      ${all.length > 0 && html`
        <ul aria-label=${plural(all.length, "problem")}>
          ${all.map(({ tone, message, action }) => html`
            <li class=${tone}>
              <${Icon} name=${TONE_ICONS[tone]} />
              <p><strong>${message}</strong><span class="muted">${action}</span></p>
            </li>`)}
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
          <p><${Message} text=${message} servers=${servers} /></p>
          <${Time} at=${time} />
        </li>`)}
    </ol>`;
}
