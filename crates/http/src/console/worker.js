// Caches the console's files, so that the page can be reloaded and fail over while its own server is down.
// The server's copy is always preferred, and nothing else is cached.
const CACHE_NAME = "console";
const FILES = ["/", "/console/style.css", "/console/main.js", "/console/login.js", "/console/store.js", "/console/cluster.js", "/console/picture.js",
  "/console/queues.js", "/console/topics.js", "/console/clients.js", "/console/client.js", "/console/icon.svg"];
/** How long to wait for the server before using a cached file, in milliseconds. */
const TIMEOUT_MS = 2000;

addEventListener("install", (event) => event.waitUntil(caches.open(CACHE_NAME).then((cache) => cache.addAll(FILES)).then(() => skipWaiting())));
addEventListener("activate", (event) => event.waitUntil(clients.claim()));

addEventListener("fetch", (event) => {
  const url = new URL(event.request.url);
  if (event.request.method !== "GET" || url.origin !== location.origin || !FILES.includes(url.pathname)) return;
  event.respondWith(answer(event.request, url.pathname));
});

async function answer(request, path) {
  const cache = await caches.open(CACHE_NAME);
  const before = await cache.match(path);
  try {
    const response = await fetch(request, before ? { signal: AbortSignal.timeout(TIMEOUT_MS) } : {});
    // A server at its connection limit responds with 503. The cached page can use another server.
    if (!response.ok) return before ?? response;
    await cache.put(path, response.clone());
    return response;
  } catch (error) {
    if (before) return before;
    throw error;
  }
}
