// The bindings of an exchange or a queue, and the declaration of a queue.
import { ensure, path, withQuery } from "../lib/api.js";
import { NONE, number } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { maySome } from "../lib/session.js";
import { Badge, Button, Card, Empty, Facts } from "../ui/basics.js";
import { ask } from "../ui/dialog.js";
import { PagedTable } from "../ui/table.js";
import { Destination, Link } from "./detail.js";
import { ownerNames } from "./owners.js";

const ARGUMENTS_FIELD = { name: "lines", label: "Arguments", type: "lines" };

const argumentLines = (values) => Object.entries(values).map(([name, value]) => `${name}=${JSON.stringify(value)}`);

/** Parses lines of `NAME=VALUE` as the CLI does: a value that is not a JSON integer, boolean, string or null is text. */
function parseArguments(lines) {
  function parse(line) {
    const [, name, text] = line.match(/^([^=]+?)\s*=\s*(.*)$/) ?? [];
    if (!name) throw new Error(`write the argument \`${line}\` as \`NAME=VALUE\``);
    return [name, /^(0|-?[1-9]\d*|true|false|null|".*")$/.test(text) ? JSON.parse(text) : text];
  }
  return Object.fromEntries((lines ?? []).map(parse));
}

const add = (scope) =>
  ask({
    title: "Add a binding",
    fields: [
      { name: "source", label: "From exchange", required: true },
      { name: "target_type", label: "To", type: "select", half: true, options: { queue: "Queue", exchange: "Exchange" } },
      { name: "target", label: "Name", required: true, half: true },
      { name: "key", label: "Routing key", hint: "In a topic exchange, * stands for one word and # for any number." },
      { ...ARGUMENTS_FIELD, advanced: true, placeholder: "x-match=any\nformat=pdf", hint: "For a headers exchange." },
    ].filter(({ name }) => !(name in scope)),
    initial: { target_type: "queue" },
    confirm: "Add binding",
    async action({ lines, ...values }) {
      await ensure("POST", "bindings", { ...values, ...scope, arguments: parseArguments(lines) });
      return "Added the binding.";
    },
  });

const remove = ({ id, source, target }) =>
  ask({
    title: `Remove this binding from ${source} to ${target}?`,
    body: "A message that matches no other binding is then discarded, unless the exchange has an alternate.",
    confirm: "Remove binding",
    danger: true,
    async action() {
      await ensure("DELETE", path`bindings/${id}`);
      return "Removed the binding.";
    },
  });

/** The bindings within `scope`, which is `{ source }` or `{ target, target_type }`. */
export function Bindings({ title = "Bindings", scope }) {
  const mayChange = maySome("subscribe", "exchange");
  const otherEnd = ({ source, target, target_type, suspended }) => html`
    ${scope.source ? html`<${Destination} to=${{ [target_type]: target }} />` : html`<${Link} kind="exchange" name=${source} />`}
    ${suspended && html` <${Badge} tone="warning">Suspended<//>`}`;
  const button = (binding) => html`
    <${Button} kind="small quiet" icon="trash" label="Remove the binding from ${binding.source} to ${binding.target}"
      onClick=${() => remove(binding)} />`;
  const columns = [
    { title: scope.source ? "To" : "From exchange", kind: "name", cell: otherEnd },
    { title: "Matches", kind: "name", cell: (it) => [it.key, ...argumentLines(it.arguments)].filter(Boolean).join(", ") || NONE },
    { title: "Owners", kind: "wide", cell: ({ owners }) => ownerNames(owners) || NONE },
    ...(mayChange ? [{ kind: "buttons", cell: button }] : []),
  ];
  return html`
    <${Card} title=${title} actions=${mayChange && html`<${Button} kind="small" icon="plus" onClick=${() => add(scope)}>Add binding<//>`}>
      <${PagedTable} label=${title} url=${withQuery("bindings", scope)} field="bindings" rowKey=${({ id }) => id}
        columns=${columns} empty=${html`<${Empty} title="No bindings" />`} />
    <//>`;
}

/** The figure that says where the dead letters of a declared queue go. */
export function deadLetterFigure({ effective_arguments: effective, waiting_dead_letters: waiting }) {
  const exchange = effective["x-dead-letter-exchange"];
  if (exchange == null) return { label: "Dead letters", value: NONE, note: "are discarded" };
  return { label: "Dead letters", value: number(waiting), note: `waiting for ${exchange || "the default exchange"}` };
}

/** The labels of the arguments that do not come from the declaration. */
const SOURCES = { setting: "Setting", override: "Override", policy: "Policy", default: "Default" };

/** What AMQP clients have declared for the queue `name`, and what a policy or an operator has changed. */
export function Declaration({ name, declaration, mayManage }) {
  const { durable, auto_delete, exclusive_to, overrides, policy, argument_sources, ignored_arguments } = declaration;
  const edit = () =>
    ask({
      title: `Override arguments of ${name}`,
      body: "Clients keep declaring what they did before. A lower TTL or length limit also removes messages that the queue holds.",
      fields: [{ ...ARGUMENTS_FIELD, placeholder: "x-max-length=100000", hint: "The value null turns a declared argument off." }],
      initial: { lines: argumentLines(overrides) },
      confirm: "Save",
      async action({ lines }) {
        await ensure("PUT", path`queues/${name}/overrides`, { arguments: parseArguments(lines) });
        return "Saved.";
      },
    });
  const argument = ([name, value]) => {
    const source = SOURCES[argument_sources[name]];
    return [name, html`${JSON.stringify(value)} ${source && html`<${Badge} tone="info">${source}<//>`}`];
  };
  const facts = [
    ["Declared as", durable ? "Durable" : "Transient"],
    ["Auto-delete", auto_delete && "When its last consumer leaves"],
    ["Exclusive", exclusive_to != null && `To connection ${exclusive_to}`],
    ["Policy", policy],
    ...Object.entries(declaration.effective_arguments).map(argument),
    ["Turned off", Object.keys(overrides).filter((name) => overrides[name] == null).join(", ") || null],
    ["Ignored", ignored_arguments.length > 0 && ignored_arguments.join(", ")],
  ];
  return html`
    <${Card} title="AMQP declaration" actions=${mayManage && html`<${Button} kind="small" icon="pencil" onClick=${edit}>Override<//>`}>
      <${Facts} facts=${facts} />
    <//>`;
}
