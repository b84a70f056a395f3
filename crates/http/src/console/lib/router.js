// Routes are in the URL's fragment, such as `#/queues/jobs/messages`, so that they work under any base path.
import { withQuery } from "./api.js";
import { store } from "./preact.js";

function parse() {
  const [, path, query] = location.hash.match(/^#?\/?([^?]*)\??(.*)$/s);
  try {
    return { segments: path.split("/").map(decodeURIComponent), query: Object.fromEntries(new URLSearchParams(query)) };
  } catch {
    return { segments: [path], query: {} };
  }
}

/** The current route, as `{ segments, query }`. */
export const route = store(parse());
addEventListener("hashchange", () => route.set(parse()));

/** Returns the link to a route. */
export const href = (...segments) => `#/${segments.map(encodeURIComponent).join("/")}`;

export function go(...segments) {
  location.hash = href(...segments);
}

/** Changes some query parameters of the current route, without adding to the browser's history. */
export function setQuery(changes) {
  const { segments, query } = route.get();
  history.replaceState(null, "", withQuery(href(...segments), { ...query, ...changes }));
  route.set(parse());
}
