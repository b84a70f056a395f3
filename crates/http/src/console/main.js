// The console's router, and the indicator of the server in use.
import { drawCluster } from "./cluster.js";
import { clientsView } from "./clients.js";
import { clientView } from "./client.js";
import { queuesView } from "./queues.js";
import { topicView, topicsView } from "./topics.js";
import { choose, isLive, news, onNews, origin, state } from "./store.js";

const views = { cluster: drawCluster, clients: clientsView, client: clientView, queues: queuesView, topics: topicsView, topic: topicView };
/** Maps each detail view to the navigation link of its list. */
const one = { client: "clients", topic: "topics" };
let leave = () => {};

/** Decodes a segment of the URL fragment, keeping it as is if its escapes are invalid. */
function decoded(part) {
  try { return decodeURIComponent(part); } catch { return part; }
}

function route() {
  const parts = location.hash.replace(/^#\/?/, "").split("/").map(decoded);
  const name = Object.hasOwn(one, parts[0]) && parts[1] ? parts[0] : ["clients", "queues", "topics"].includes(parts[0]) ? parts[0] : "cluster";
  leave();
  for (const view of document.querySelectorAll(".view")) view.hidden = view.id !== name;
  for (const link of document.querySelectorAll("nav a[data-view]")) {
    const on = link.dataset.view === (one[name] ?? name);
    if (on) link.setAttribute("aria-current", "page"); else link.removeAttribute("aria-current");
  }
  document.title = one[name] ? `${parts[1]} – Restante` : name === "cluster" ? "Restante" : `${name[0].toUpperCase()}${name.slice(1)} – Restante`;
  leave = views[name](parts[1]) ?? (() => {});
}

function via() {
  const words = document.querySelector("#via .words");
  const place = document.getElementById("via");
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

onNews(via);
setInterval(news, 1000);
addEventListener("hashchange", () => { route(); document.getElementById("main").focus({ preventScroll: true }); });
// The router would treat the skip link's fragment as a view, so move the focus by hand.
document.querySelector(".skip").addEventListener("click", (event) => { event.preventDefault(); document.getElementById("main").focus(); });
route();
news();
// Service workers are only available on localhost or over TLS.
navigator.serviceWorker?.register("/worker.js").catch(() => {});
