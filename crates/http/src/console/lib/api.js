// Requests to the HTTP API. Every URL is relative to the page, so the console needs only the address that served it.

const TIMEOUT_MS = 10_000;
/** How long `change` repeats a request that failed with a transient error. An election takes less. */
const RETRY_FOR_MS = 15_000;
const RETRY_DELAY_MS = 500;

/** The namespace that an administrator selected, or null for the user's own. */
export const namespace = new URLSearchParams(location.search).get("namespace");

/** Dispatches `unauthenticated` when the server rejects the session. */
export const apiEvents = new EventTarget();

/** A failed request, with the fields of the API's problem document. `status` is 0 if there was no response. */
export class ApiError extends Error {
  constructor(status, { detail, code, outcome, permission }) {
    super(detail);
    Object.assign(this, { status, code, outcome, permission });
  }

  /** Whether the same request may succeed in a moment. */
  get isTransient() {
    return this.status === 0 || this.status >= 500;
  }
}

/** A template tag that percent-encodes its values: path`queues/${name}`. */
export const path = (texts, ...values) => String.raw({ raw: texts }, ...values.map(encodeURIComponent));

/** Appends the parameters that have a value to `url`. */
export function withQuery(url, parameters) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => (value ?? "") !== ""));
  return query.size === 0 ? url : `${url}${url.includes("?") ? "&" : "?"}${query}`;
}

/** Sends one request to `v1/${url}` and returns the JSON of its response. Throws an `ApiError`. */
export async function request(method, url, { body, headers, signal, timeoutMs = TIMEOUT_MS } = {}) {
  // The browser would resolve such a segment, and so address another resource.
  if (/\/\.\.?(\/|\?|$)/.test(url.split("?")[0])) {
    throw new ApiError(400, { detail: "a browser cannot address the names . and ..; use the command line" });
  }
  let response, text;
  try {
    response = await fetch(`v1/${url}`, {
      method,
      body: body && JSON.stringify(body),
      headers: {
        ...(body && { "Content-Type": "application/json" }),
        // A session belongs to its user, whichever namespace is selected.
        ...(namespace && url !== "auth/session" && { "Restante-Namespace": encodeURIComponent(namespace) }),
        ...headers,
      },
      cache: "no-store",
      signal: AbortSignal.any([AbortSignal.timeout(timeoutMs), ...(signal ? [signal] : [])]),
    });
    text = await response.text();
  } catch {
    throw new ApiError(0, { detail: "the server does not respond", outcome: "unknown" });
  }
  const json = parseOrNull(text);
  if (response.ok && (json || [202, 204].includes(response.status))) return json;
  if (response.status === 401) apiEvents.dispatchEvent(new Event("unauthenticated"));
  // The API advises to use another server, which is not the console's choice.
  if (json?.code === "no_leader") json.detail = "the server has no contact with a leader";
  if (json?.detail) throw new ApiError(response.status, json);
  // A proxy answered in the server's place.
  const detail = `the proxy answered with status ${response.status} instead of a server`;
  throw new ApiError(response.ok ? 502 : response.status, { detail, outcome: "unknown" });
}

function parseOrNull(text) {
  try {
    return JSON.parse(text);
  } catch {
    return null;
  }
}

/**
 * Sends a request that changes something, and repeats it through an election.
 *
 * If the outcome of an attempt is unknown, the request is repeated only with `idempotent`: a second purge, for example,
 * would drop messages that the user has not confirmed.
 */
export async function change(method, url, body, { idempotent = false, ...options } = {}) {
  const deadline = Date.now() + RETRY_FOR_MS;
  let earlier;
  for (;;) {
    try {
      return await request(method, url, { body, ...options });
    } catch (error) {
      const isSafe = idempotent || error.outcome === "nothing_done";
      if (error.outcome === "unknown") earlier = error;
      // A rejected retry says nothing about an earlier attempt.
      if (!error.isTransient) throw earlier ? Object.assign(error, { outcome: "unknown" }) : error;
      if (!isSafe || Date.now() > deadline) throw earlier ?? error;
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_DELAY_MS));
  }
}

/** Like `change`, for a request that has the same effect however often it arrives. */
export const ensure = (method, url, body, options) => change(method, url, body, { idempotent: true, ...options });

/** A new value for the header `Idempotency-Key`. */
export const randomKey = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

/** Throws if the `what` at `url` exists. A `PUT` that is meant to create it would change it. */
export async function requireNew(url, what) {
  const found = await ensure("GET", url).catch((error) => (error.status === 404 ? null : Promise.reject(error)));
  // A dead-letter queue that is not created yet has the id 0.
  if (found && found.id !== 0) throw new Error(`the ${what} exists already`);
}
