// The console's router, and the indicator of the server in use.
import { drawCluster } from "./cluster.js";
import { clientsView } from "./clients.js";
import { clientView } from "./client.js";
import { identify, loginView, restrictedView } from "./login.js";
import { queuesView } from "./queues.js";
import { topicView, topicsView } from "./topics.js";
import { choose, element, isLive, news, onNews, origin, state } from "./store.js";

const views = { login: loginView, restricted: restrictedView, cluster: drawCluster, clients: clientsView, client: clientView, queues: queuesView, topics: topicsView, topic: topicView };
/** Maps each detail view to the navigation link of its list. */
const one = { client: "clients", topic: "topics" };
let leave = () => {};

/** Decodes a segment of the URL fragment, keeping it as is if its escapes are invalid. */
function decoded(part) {
  try { return decodeURIComponent(part); } catch { return part; }
}

function route() {
  const parts = location.hash.replace(/^#\/?/, "").split("/").map(decoded);
  const asked = Object.hasOwn(one, parts[0]) && parts[1] ? parts[0] : ["clients", "queues", "topics"].includes(parts[0]) ? parts[0] : "cluster";
  const name = state.needsLogin ? "login" : asked === "cluster" && state.identity?.monitors_cluster === false ? "restricted" : asked;
  leave();
  for (const view of document.querySelectorAll(".view")) view.hidden = view.id !== name;
  for (const link of document.querySelectorAll("nav a[data-view]")) {
    const on = link.dataset.view === (one[asked] ?? asked);
    if (on) link.setAttribute("aria-current", "page"); else link.removeAttribute("aria-current");
  }
  document.title = name === "login" ? "Log in – Restante" : one[name] ? `${parts[1]} – Restante` : asked === "cluster" ? "Restante" : `${name[0].toUpperCase()}${name.slice(1)} – Restante`;
  leave = views[name](parts[1]) ?? (() => {});
}

function via() {
  const words = document.querySelector("#via .words");
  const place = document.getElementById("via");
  if (state.identity?.user) return viaOrigin(place, words);
  choose();
  const home = state.servers.get(state.originServer);
  const lost = state.current && home && !isLive(home);
  place.className = `via ${state.current ? "live" : "lost"}`;
  // Without a quorum, servers respond but are not ready.
  const unavailable = [...state.servers.values()].some(isLive) ? "no server is ready" : "no server is reachable";
  const text = !state.originServer ? "connecting" : !state.current ? unavailable : lost ? `${state.originServer} is down: via ${state.current}` : `via ${state.current}`;
  if (words.textContent !== text) words.textContent = text;
  // The API reference is a separate page, so link to a server that is up.
  const server = state.servers.get(state.current), docs = `${server ? origin(server.address) : location.origin}/v1/docs`;
  const link = document.querySelector("nav a:not([data-view])");
  if (link.href !== docs) link.href = docs;
}

/** The session's cookie is sent only to the page's own server, so a user who is logged in cannot fail over. */
function viaOrigin(place, words) {
  const home = state.servers.get(state.originServer);
  const problem = home?.status ? (!isLive(home) ? "is down" : home.status.ready ? null : "is not ready") : state.answers ? null : "is unavailable";
  const text = problem ? `${state.originServer ?? "the server"} ${problem}` : state.originServer ? `via ${state.originServer}` : "connected";
  place.className = `via ${problem ? "lost" : "live"}`;
  if (words.textContent !== text) words.textContent = text;
  const others = [...state.servers.values()].filter((server) => problem && server !== home && isLive(server) && server.status.ready);
  const banner = document.getElementById("elsewhere"), key = others.map((server) => server.name).join(" ");
  if (banner.dataset.key === key) return;
  banner.dataset.key = key;
  banner.hidden = others.length === 0;
  banner.replaceChildren("This page's server cannot serve requests. Continue at:", ...others.map((server) => element("a", { href: `${origin(server.address)}/${location.search}` }, server.name)));
}

onNews(via);
setInterval(news, 1000);
addEventListener("hashchange", () => { route(); document.getElementById("main").focus({ preventScroll: true }); });
// The router would treat the skip link's fragment as a view, so move the focus by hand.
document.querySelector(".skip").addEventListener("click", (event) => { event.preventDefault(); document.getElementById("main").focus(); });
identify(route);
news();
// Service workers are only available on localhost or over TLS.
navigator.serviceWorker?.register("/worker.js").catch(() => {});
