// Logging in, and what the user who is logged in may do.
import { html, useState } from "../lib/preact.js";
import { identity, logIn } from "../lib/session.js";
import { Button, Card, Notice, PageHeader, Segments } from "../ui/basics.js";
import { Form } from "../ui/form.js";
import { PermissionList, Tokens } from "./access.js";

const METHODS = { password: "Password", token: "Token" };
const FIELDS = {
  password: [
    {
      name: "user",
      label: "User",
      required: true,
      autocomplete: "username",
      hint: "Outside the default namespace, write namespace/user.",
    },
    { name: "password", label: "Password", type: "password", required: true, autocomplete: "current-password" },
  ],
  token: [
    {
      name: "token",
      label: "API token or JWT",
      type: "password",
      required: true,
      placeholder: "rst_…",
      hint: "restante init writes the first token to admin.toml.",
    },
  ],
};

export function Login({ notice }) {
  const [method, setMethod] = useState("password");
  const button = (isBusy) => html`<${Button} type="submit" kind="primary" aria-disabled=${Boolean(isBusy)}>Log in<//>`;
  return html`
    <main class="login">
      <img src="console/icon.svg" alt="" width="44" height="44" />
      <${PageHeader} title="Log in" />
      <${Card}>
        ${notice && html`<${Notice} role="status">${notice}<//>`}
        <${Segments} label="Log in with" options=${METHODS} value=${method} onChange=${setMethod} />
        <${Form} key=${method} fields=${FIELDS[method]} onSubmit=${logIn} buttons=${button} />
      <//>
    </main>`;
}

export function Permissions() {
  const { roles, permissions } = identity();
  return html`
    <${Card} title="Your permissions" description="The console shows only what they allow. Your roles: ${roles.join(", ") || "none"}.">
      <div class="padded"><${PermissionList} permissions=${permissions} /></div>
    <//>`;
}

export function Account() {
  const { user, namespace } = identity();
  if (user === null)
    return html`<${PageHeader} title="Account" /><${Notice} title="Authentication is off.">Every client has full access.<//>`;
  return html`
    <${PageHeader} title=${user} description="Acting in the namespace ${namespace}" />
    <${Permissions} />
    <${Tokens} user=${user} />`;
}
