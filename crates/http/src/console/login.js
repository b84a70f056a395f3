// Logging in and out, and who is logged in. The session is a cookie that scripts cannot read. The page is reloaded whenever
// the identity changes, so that nothing shown to one user remains for the next.
import { doubts, element, forget, namespace, news, request, shown, state, stopWatching } from "./store.js";

/** Interval between checks of the identity, in milliseconds. */
const CHECK_INTERVAL_MS = 5000;
/** How long the first view waits for the identity, in milliseconds. A server without a leader cannot tell it. */
const FIRST_VIEW_TIMEOUT_MS = 1000;
const TIMEOUT_MS = 10_000;
/** The key under which the login page finds why the session ended. */
const REASON = "logged-out";
const LOGGED_OUT = "You are logged out.";

/** Whether the user is logging out. The streams may end before that request is answered. */
let leaving = false;

function reload(reason) {
  try { if (reason) sessionStorage.setItem(REASON, reason); } catch { /* Storage is optional. */ }
  location.reload();
}

function takeReason() {
  try {
    const reason = sessionStorage.getItem(REASON);
    sessionStorage.removeItem(REASON);
    return reason;
  } catch { return null; }
}

/** Sends a request to `/v1/auth` at the page's own server. A failed connection has the status 0. */
async function ask(method, path, headers = {}) {
  try {
    const response = await fetch(`/v1/auth/${path}`, { method, headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
    return { status: response.status, body: response.status === 204 ? null : await response.json() };
  } catch {
    return { status: 0, body: { detail: "the server is not reachable" } };
  }
}

/** Finds out who is logged in, and keeps checking. Calls `route` whenever that decides which view to show. */
export async function identify(route) {
  let routed = false, wake = () => {};
  const first = setTimeout(() => { routed = true; route(); }, FIRST_VIEW_TIMEOUT_MS);
  doubts.addEventListener("doubt", () => wake());
  for (;;) {
    const doubted = new Promise((done) => { wake = done; });
    const { status, body } = await ask("GET", "identity", namespace ? { "Restante-Namespace": encodeURIComponent(namespace) } : {});
    state.answers = status === 200;
    if (namespace && [400, 403, 404].includes(status)) return location.replace(`/${location.hash}`);
    if (state.identity && status === 401) return reload(leaving ? LOGGED_OUT : "Your session has ended. Log in again.");
    if (state.identity && status === 200 && JSON.stringify(body) !== JSON.stringify(state.identity)) return reload();
    if (!state.identity && (status === 200 || status === 401)) {
      clearTimeout(first);
      if (status === 200) state.identity = body; else state.needsLogin = true;
      if (!state.identity?.monitors_cluster) stopWatching();
      if (state.identity?.user) showAccount();
      if (!routed || state.identity?.user !== null) route();
    }
    news();
    if (state.needsLogin || state.identity?.user === null) return;
    await Promise.race([doubted, new Promise((done) => setTimeout(done, state.identity ? CHECK_INTERVAL_MS : FIRST_VIEW_TIMEOUT_MS))]);
    await shown();
  }
}

async function showAccount() {
  const { user, namespace: current, roles, administers_cluster } = state.identity;
  const name = document.getElementById("user"), select = document.getElementById("namespace"), button = document.getElementById("log-out");
  forget();
  name.textContent = administers_cluster || current === "default" ? user : `${current}/${user}`;
  name.title = `Roles: ${roles.join(", ") || "none"}`;
  document.getElementById("account").hidden = false;
  button.addEventListener("click", async () => {
    leaving = true;
    const { status, body } = await ask("DELETE", "session");
    if (status === 204 || status === 401) return reload(LOGGED_OUT);
    leaving = false;
    alert(`You are still logged in: ${body.detail}`);
  });
  if (!administers_cluster) return;
  const { namespaces } = await request("GET", "/namespaces?limit=500").catch(() => ({ namespaces: [] }));
  const names = new Set([...namespaces.map((known) => known.name), current]);
  select.replaceChildren(...[...names].map((known) => element("option", {}, known)));
  select.value = current;
  select.hidden = names.size < 2;
  select.addEventListener("change", () => { location.search = select.value === "default" ? "" : `namespace=${select.value}`; });
}

/** Encodes text as UTF-8 and then as base64. */
const base64 = (text) => btoa(String.fromCharCode(...new TextEncoder().encode(text)));

export function loginView() {
  const note = document.getElementById("login-note"), forms = [...document.querySelectorAll("#login form")];
  const [user, password, token] = ["user", "password", "token"].map((name) => document.getElementById(`login-${name}`));
  for (const hidden of document.querySelectorAll("nav a[data-view], #via")) hidden.hidden = true;
  note.textContent = takeReason() || "This server requires credentials.";
  user.focus();

  async function submit(event) {
    event.preventDefault();
    const form = event.currentTarget, button = form.querySelector("button"), secret = form.id === "with-token" ? token : password;
    const authorization = secret === token ? `Bearer ${encodeURI(token.value.trim())}` : `Basic ${base64(`${user.value}:${password.value}`)}`;
    button.disabled = true;
    const { status, body } = await ask("POST", "session", { Authorization: authorization });
    // The browser may have refused the cookie, for example a secure one over plain HTTP.
    const refused = status === 204 && (await ask("GET", "identity")).status === 401;
    if (status === 204 && !refused) return reload();
    const detail = refused ? "the browser did not keep the session cookie; allow cookies, and use https if a proxy provides TLS" : body.detail;
    note.textContent = `${detail[0].toUpperCase()}${detail.slice(1)}.`;
    note.classList.add("bad");
    button.disabled = false;
    secret.select();
  }
  for (const form of forms) form.addEventListener("submit", submit);
  return () => { for (const form of forms) form.removeEventListener("submit", submit); };
}

/** Replaces the cluster overview for a user who may not monitor the cluster. */
export function restrictedView() {
  const { permissions } = state.identity;
  document.getElementById("permissions").replaceChildren(...(permissions.length ? permissions : ["none"]).map((text) => element("li", {}, text)));
}
