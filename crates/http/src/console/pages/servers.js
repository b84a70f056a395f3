// The servers, and the cluster's events.
import { ensure, path } from "../lib/api.js";
import { age, duration, label, number, plural, size } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { identity } from "../lib/session.js";
import { Events, ServerState, Verdict } from "../parts/cluster.js";
import { Button, Card, Facts, Forbidden, Loaded, PageHeader, Time } from "../ui/basics.js";
import { ask, perform } from "../ui/dialog.js";

function drain({ name, sessions }) {
  ask({
    title: `Drain ${name}?`,
    body: html`
      <p>It stops leading, and its <strong>${plural(sessions ?? 0, "connection")}</strong> move to other servers.</p>
      <p>It keeps replicating, so that it can be restarted safely.</p>`,
    confirm: "Drain server",
    danger: true,
    async action() {
      await ensure("PUT", path`servers/${name}/drain`);
      return `Drained ${name}.`;
    },
  });
}

const undrain = ({ name }) =>
  perform(async () => {
    await ensure("DELETE", path`servers/${name}/drain`);
    return `${name} serves clients again.`;
  });

function makeLeader({ name }) {
  ask({
    title: `Make ${name} the leader?`,
    body: html`<p>Requests wait for a moment while the leadership moves. No message is lost.</p>`,
    confirm: "Transfer leadership",
    async action() {
      await ensure("PUT", "leader", { server: name });
      return `${name} is the leader.`;
    },
  });
}

function Server({ server }) {
  const { name, address, role, disk, memory } = server;
  const known = (value, format) => value != null && format(value);
  const facts = [
    ["Role", role === "non_voter" ? "Non-voter" : known(role, label)],
    ["Zone", server.zone],
    ["Ranked lower because", server.state !== "unreachable" && server.reason],
    ["Last seen", known(server.last_seen, (at) => html`<${Time} at=${at} />`)],
    ["Voter", !server.voter && role !== "non_voter" && "No"],
    ["Drained", server.drained && server.state !== "drained" && "Yes"],
    ["Replication lag", known(server.lag, (lag) => plural(lag, "entry", "entries"))],
    ["Connections", known(server.sessions, number)],
    [
      "Disk",
      known(
        disk,
        ({ condition, free_bytes }) => `${label(condition)}${free_bytes == null ? "" : `, ${size(free_bytes)} free`}`,
      ),
    ],
    ["Data", known(disk, ({ checkpoint_bytes }) => `${size(checkpoint_bytes)}, and ${size(server.log_bytes)} of WAL`)],
    ["Quarantined", disk?.quarantine.length > 0 && plural(disk.quarantine.length, "copy", "copies")],
    ["Memory limit", known(memory?.limit_bytes, size)],
    ["Clock skew", known(server.clock_skew_ms, (ms) => `${ms < 0 ? "−" : ""}${duration(Math.abs(ms))}`)],
    ["Uptime", known(server.uptime_ms, age)],
    ["Restante version", server.version],
  ];
  return html`
    <${Card} title=${name} description=${address} actions=${html`<${ServerState} server=${server} />`}>
      <${Facts} facts=${facts} />
      ${identity().administers_cluster && html`
        <footer class="actions">
          ${server.drained
            ? html`<${Button} kind="small" icon="play" onClick=${() => undrain(server)}>Undrain<//>`
            : html`<${Button} kind="small" icon="pause" onClick=${() => drain(server)}>Drain<//>`}
          ${role === "follower" && server.state === "serving" && html`
            <${Button} kind="small" onClick=${() => makeLeader(server)}>Make leader<//>`}
        </footer>`}
    <//>`;
}

export function Servers({ cluster }) {
  if (!identity().monitors_cluster)
    return html`<${PageHeader} title="Servers" /><${Card}><${Forbidden} permission="monitor cluster" /><//>`;
  const { data } = cluster;
  return html`
    <${PageHeader} title="Servers">
      ${data && html`<span class="muted">Feature level ${number(data.feature_level)} · as seen by ${data.answered_by}</span>`}
    <//>
    <${Verdict} cluster=${cluster} />
    <div class="servers">${data?.servers.map((server) => html`<${Server} key=${server.name} server=${server} />`)}</div>
    <${Card} title="Events" description="Servers keep their events in memory. Their logs have all of them.">
      <${Loaded} resource=${cluster}>${({ events, servers }) => html`<${Events} servers=${servers} events=${events} />`}<//>
    <//>`;
}
