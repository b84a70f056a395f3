// Users, roles and API tokens.
import { change, ensure, path, withQuery } from "../lib/api.js";
import { html } from "../lib/preact.js";
import { href } from "../lib/router.js";
import { identity, isAdmin } from "../lib/session.js";
import { Badge, Button, Card, CopyButton, Empty, Forbidden, Notice, PageHeader, Tabs, Time } from "../ui/basics.js";
import { ask, perform } from "../ui/dialog.js";
import { PagedTable } from "../ui/table.js";

const PASSWORD_FIELD = { name: "password", label: "Password", type: "password", autocomplete: "new-password" };
const PERMISSIONS_FIELD = {
  name: "permissions",
  label: "Permissions",
  type: "lines",
  rows: 6,
  placeholder: "send queue:jobs\nconsume queue:jobs.*\nsubscribe topic:orders.>",
  hint: "One per line. The actions are send, publish, consume, subscribe, manage and monitor. Put deny before publish or subscribe to forbid topics.",
};

const byName = ({ name }) => name;

export function PermissionList({ permissions }) {
  if (permissions.length === 0) return html`<span class="muted">None</span>`;
  return html`<ul class="chips">${permissions.map((permission) => html`<li><code>${permission}</code></li>`)}</ul>`;
}

function RemoveButton({ verb = "Delete", what, consequence, url }) {
  const confirm = () =>
    ask({
      title: `${verb} ${what}?`,
      body: html`<p>${consequence} It cannot be undone.</p>`,
      confirm: verb,
      danger: true,
      async action() {
        await change("DELETE", url);
        return `${verb}d ${what}.`;
      },
    });
  return html`<${Button} kind="small quiet" icon="trash" label="${verb} ${what}" onClick=${confirm} />`;
}

async function rolesField() {
  const options = [];
  for (let more = true; more;) {
    const page = await ensure("GET", withQuery("roles", { after: options.at(-1) }));
    options.push(...page.roles.map(byName));
    more = page.more;
  }
  return { name: "roles", label: "Roles", type: "checkboxes", options };
}

const createUser = () =>
  perform(async () => {
    // If the password is rejected, the user exists already when the form is submitted again.
    let created;
    ask({
      title: "Create a user",
      fields: [
        { name: "name", label: "Name", required: true },
        await rolesField(),
        { ...PASSWORD_FIELD, hint: "At least 8 characters. A service needs none: give it a token." },
      ],
      confirm: "Create user",
      async action({ name, roles, password }) {
        await (created === name
          ? ensure("PATCH", path`users/${name}`, { roles })
          : change("POST", "users", { name, roles }));
        created = name;
        if (password) await ensure("PUT", path`users/${name}/password`, { password });
        return `Created ${name}.`;
      },
    });
  });

/** Describes the objects that have no active owner besides the user `name`. Queues and topics need none. */
async function stoppingWith(name) {
  const objects = [];
  for (let after, more = true; more; more = after != null) {
    const page = await ensure("GET", withQuery(path`users/${name}/objects`, { after }));
    objects.push(...page.objects);
    after = page.next;
  }
  return objects
    .filter(({ kind }) => kind !== "queue" && kind !== "topic")
    .filter(({ owners }) => !owners.some(({ user, is_active }) => is_active && user !== name))
    .map(({ description }) => description);
}

const deleteUser = (name) =>
  perform(async () => {
    const stopping = await stoppingWith(name);
    const heir = { name: "to", label: "Hand its objects to", unset: "No one", hint: "That user needs their permissions." };
    ask({
      title: `Delete the user ${name}?`,
      body: html`
        <p>Its tokens are revoked. Its connections, sessions and cursors end. Its delayed messages are still delivered. It cannot be undone.</p>
        ${stopping.length > 0 && html`<p>These stop unless you hand them over. Subscriptions, bindings and schedules without another owner are deleted:</p><ul>${stopping.map((it) => html`<li>${it}</li>`)}</ul>`}`,
      fields: stopping.length > 0 ? [heir] : [],
      confirm: "Delete",
      danger: true,
      async action({ to }) {
        if (to) await ensure("POST", path`users/${name}/hand-over`, { to });
        // Only a dialog that has listed objects confirms their deletion.
        const objects = stopping.length > 0 && !to;
        await change("DELETE", withQuery(path`users/${name}`, { objects }));
        return `Deleted the user ${name}.`;
      },
    });
  });

const editUser = (user) =>
  perform(async () => {
    const url = path`users/${user.name}`;
    ask({
      title: `Edit ${user.name}`,
      fields: [
        await rolesField(),
        {
          ...PASSWORD_FIELD,
          label: "New password",
          unset: "Unchanged",
          hint: "Changing it ends the sessions that used the old one.",
        },
        {
          name: "disabled",
          label: "Disabled",
          type: "checkbox",
          hint: "A disabled user cannot connect, and keeps its password and tokens.",
        },
      ],
      initial: user,
      confirm: "Save",
      async action({ roles, disabled, password }) {
        await ensure("PATCH", url, { roles, disabled });
        if (password) await ensure("PUT", `${url}/password`, { password });
        const stopped = disabled && !user.disabled ? await stoppingWith(user.name) : [];
        return `Saved ${user.name}.${stopped.length > 0 ? ` These have stopped: ${stopped.join("; ")}.` : ""}`;
      },
    });
  });

const USER_COLUMNS = [
  {
    title: "Name",
    kind: "name",
    cell: ({ name, disabled }) => html`${name} ${disabled && html`<${Badge} tone="warning">Disabled<//>`}`,
  },
  { title: "Roles", kind: "text", cell: ({ roles }) => roles.join(", ") || html`<span class="muted">None</span>` },
  {
    title: "Password",
    kind: "wide",
    cell: ({ has_password }) => (has_password ? "Set" : html`<span class="muted">None</span>`),
  },
  { title: "Created", kind: "wide", cell: ({ created_at }) => html`<${Time} at=${created_at} />` },
  {
    kind: "buttons",
    cell: (user) => html`
      <${Button} kind="small quiet" icon="key-round" label="Create a token for ${user.name}" onClick=${() => createToken(user.name)} />
      <${Button} kind="small quiet" icon="pencil" label="Edit ${user.name}" onClick=${() => editUser(user)} />
      <${Button} kind="small quiet" icon="trash" label="Delete the user ${user.name}" onClick=${() => deleteUser(user.name)} />`,
  },
];

function Users() {
  return html`
    <${Card} title="Users" actions=${html`<${Button} kind="small primary" icon="plus" onClick=${createUser}>Create user<//>`}>
      <${PagedTable} label="Users" url="users" field="users" columns=${USER_COLUMNS} rowKey=${byName}
        empty=${html`<${Empty} icon="users" title="No users">Create one for each person and each service.<//>`} />
    <//>`;
}

const createRole = () =>
  ask({
    title: "Create a role",
    fields: [{ name: "name", label: "Name", required: true }, PERMISSIONS_FIELD],
    confirm: "Create role",
    async action({ name, permissions }) {
      await change("POST", "roles", { name, permissions: permissions ?? [] });
      return `Created ${name}.`;
    },
  });

const editRole = (role) =>
  ask({
    title: `Edit ${role.name}`,
    fields: [PERMISSIONS_FIELD],
    initial: role,
    confirm: "Save",
    async action({ permissions }) {
      await ensure("PATCH", path`roles/${role.name}`, { permissions: permissions ?? [] });
      return `Saved ${role.name}.`;
    },
  });

const ROLE_COLUMNS = [
  {
    title: "Name",
    kind: "name",
    cell: ({ name, built_in }) => html`${name} ${built_in && html`<${Badge}>Built in<//>`}`,
  },
  {
    title: "Permissions",
    kind: "text",
    cell: ({ permissions }) => html`<${PermissionList} permissions=${permissions} />`,
  },
  {
    kind: "buttons",
    cell: (role) =>
      !role.built_in &&
      html`
      <${Button} kind="small quiet" icon="pencil" label="Edit ${role.name}" onClick=${() => editRole(role)} />
      <${RemoveButton} what="the role ${role.name}" url=${path`roles/${role.name}`}
        consequence="The role can no longer be assigned." />`,
  },
];

function Roles() {
  return html`
    <${Card} title="Roles" actions=${html`<${Button} kind="small primary" icon="plus" onClick=${createRole}>Create role<//>`}>
      <${PagedTable} label="Roles" url="roles" field="roles" columns=${ROLE_COLUMNS} rowKey=${byName} />
    <//>`;
}

function createToken(user) {
  ask({
    title: "Create a token",
    fields: [
      { name: "user", label: "User", required: true, half: true },
      { name: "lifetime", label: "Expires after", type: "duration", unset: "Never", half: true },
      { name: "description", label: "Description", placeholder: "What it is for" },
    ],
    initial: { user, lifetime: 90 * 86_400_000 },
    confirm: "Create token",
    async action({ user, lifetime, description }) {
      const expires_at = lifetime === null ? null : new Date(Date.now() + lifetime).toISOString();
      const { token } = await change("POST", "tokens", { user, description: description ?? "", expires_at });
      ask({
        title: `The token of ${user}`,
        body: html`
          <p>Copy it now. The cluster stores only its hash, and cannot show it again.</p>
          <code class="secret">${token}</code>
          <${CopyButton} text=${token} />`,
        confirm: "Done",
      });
    },
  });
}

function expiry({ expires_at }) {
  if (!expires_at) return html`<span class="muted">Never</span>`;
  return new Date(expires_at) < Date.now()
    ? html`<${Badge} tone="warning">Expired<//>`
    : html`<${Time} at=${expires_at} />`;
}

const TOKEN_COLUMNS = [
  { title: "User", kind: "name", cell: ({ user }) => user },
  {
    title: "Description",
    kind: "text",
    cell: ({ description }) => description || html`<span class="muted">None</span>`,
  },
  { title: "Id", kind: "widest", cell: ({ id }) => html`<code>${id}</code>` },
  { title: "Created", kind: "wide", cell: ({ created_at }) => html`<${Time} at=${created_at} />` },
  { title: "Expires", kind: "wide", cell: expiry },
  {
    kind: "buttons",
    cell: ({ id, user }) =>
      html`<${RemoveButton} verb="Revoke" what="the token ${id} of ${user}" url=${path`tokens/${id}`}
        consequence="The connections and sessions that use it end within a second." />`,
  },
];

/** The tokens of `user`, or of all users. */
export function Tokens({ user }) {
  const create =
    isAdmin() && html`<${Button} kind="small primary" icon="plus" onClick=${() => createToken(user)}>Create token<//>`;
  return html`
    <${Card} title="API tokens" actions=${create}>
      <${PagedTable} label="API tokens" url=${withQuery("tokens", { user })} field="tokens"
        columns=${TOKEN_COLUMNS} rowKey=${({ id }) => id}
        empty=${html`<${Empty} icon="key-round" title="No tokens">A token lets a program act as a user.<//>`} />
    <//>`;
}

const SECTIONS = [
  { id: "users", title: "Users", Section: Users },
  { id: "roles", title: "Roles", Section: Roles },
  { id: "tokens", title: "Tokens", Section: Tokens },
];

export function Access({ name }) {
  if (!isAdmin()) return html`<${PageHeader} title="Access" /><${Card}><${Forbidden} permission="admin" /><//>`;
  const { id, Section } = SECTIONS.find(({ id }) => id === name) ?? SECTIONS[0];
  return html`
    <${PageHeader} title="Access" />
    ${identity().user === null && html`
      <${Notice} tone="warning" title="Authentication is off.">
        Users and roles take effect once the servers run with <code>--auth</code>.
      <//>`}
    <${Tabs} tabs=${SECTIONS.map((section) => ({ ...section, href: href("access", section.id) }))} current=${id} />
    <${Section} />`;
}
