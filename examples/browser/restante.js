// What the browser examples share: calls to the HTTP API that fail over between servers.

/** Any server can serve any client. Name others in the page's address, as `?servers=HOST:PORT,HOST:PORT`. */
const servers = (new URLSearchParams(location.search).get("servers") ?? "127.0.0.1:8080,127.0.0.1:8081,127.0.0.1:8082").split(",");
let current = 0;

export const currentServer = () => servers[current];
export const sleep = (milliseconds) => new Promise((done) => setTimeout(done, milliseconds));

/** Moves on to the next server, unless another caller has already left `failed`. */
export async function failOver(failed) {
  if (failed === currentServer()) current = (current + 1) % servers.length;
  await sleep(250);
}

/** Calls the API and returns its response. It retries until a server answers, so the request must be safe to repeat. */
export async function call(method, path, body, headers = {}) {
  let isUnknown = false;
  for (;;) {
    const server = currentServer();
    let response, result;
    try {
      response = await fetch(`http://${server}/v1${path}`, {
        method,
        headers: { "Content-Type": "application/json", ...headers },
        body: JSON.stringify(body),
        // Longer than any `wait` here, so that only a server that hangs exceeds it.
        signal: AbortSignal.timeout(15_000),
      });
      result = response.status === 204 ? null : await response.json();
    } catch {
      isUnknown = true;
      // A browser reports a rejected origin in the same way as a server that is down.
      showStatus(`Cannot reach ${server}. Is the cluster running, with RESTANTE_ALLOW_ORIGIN=${location.origin}?`);
      await failOver(server);
      continue;
    }
    // A rejected retry says nothing about an earlier attempt.
    isUnknown ||= result?.outcome === "unknown";
    // 429 and 503 mean that nothing was done, and 504 that the outcome is unknown.
    if ([429, 503, 504].includes(response.status)) {
      await failOver(server);
      continue;
    }
    showStatus(`Connected to ${server}`);
    if (!response.ok) throw Object.assign(new Error(result.detail), { code: result.code, isUnknown });
    return result;
  }
}

/** Sends a JSON payload. The idempotency key makes the cluster store it once, however often `call` has to retry. */
export function send(path, payload) {
  return call("POST", path, payload, { "Idempotency-Key": crypto.randomUUID() });
}

export function showStatus(text) {
  document.getElementById("status").textContent = text;
}

export function addLine(listId, text) {
  document.getElementById(listId).append(Object.assign(document.createElement("li"), { textContent: text }));
}

addEventListener("unhandledrejection", (event) => showStatus(`Failed: ${event.reason.message}`));
