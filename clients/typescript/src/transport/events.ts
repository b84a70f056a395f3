// Server-sent events. `EventSource` is of no use here, because it can neither set headers nor change servers.

import { backoff, onAbort, sleep, startTimeout } from "../async.js";
import { fromProblem, hasCode } from "../errors.js";
import { isTransient, type Query, type Transport } from "./transport.js";

/** An idle stream has a comment this often, in milliseconds. */
const KEEPALIVE_MS = 3000;

/**
 * Yields the data of a stream's `message` events, and reconnects until `signal` aborts or an error is permanent.
 *
 * @param query Returns the position to continue from, for each connection.
 */
export async function* streamMessages<T>(
  transport: Transport,
  action: string,
  path: string,
  query: () => Query,
  signal: AbortSignal,
): AsyncGenerator<T> {
  for (let failures = 0; ; failures++) {
    const call = { action, effect: "none", signal, timeoutMs: Number.POSITIVE_INFINITY } as const;
    const { server, body, connection } = await transport.retry(call, async (server, attempt) => {
      const connection = new AbortController();
      onAbort(attempt, () => connection.abort());
      const response = await transport.open(server, { method: "GET", path, query: query() }, connection.signal);
      if (response.status !== 200) await server.decode(action, response);
      return { server, body: response.body, connection };
    });
    const forget = onAbort(signal, () => connection.abort());
    try {
      const silenceMs = KEEPALIVE_MS + transport.settings.connectTimeoutMs;
      for await (const { name, data } of parse(body, () => startTimeout(silenceMs, () => connection.abort()))) {
        if (name === "end") throw fromProblem(action, JSON.parse(data));
        if (name !== "message") continue;
        failures = 0;
        yield JSON.parse(data);
        signal.throwIfAborted();
      }
    } catch (error) {
      signal.throwIfAborted();
      // After a token has expired, the next connection tells whether there is a new one.
      if (!isTransient(error) && !hasCode(error, "unauthenticated")) throw error;
    } finally {
      forget();
      connection.abort();
    }
    transport.failOver(server);
    await sleep(backoff(failures), signal);
  }
}

/** @param watch Starts a timeout for the next chunk. It does not run while the caller handles an event. */
async function* parse(body: AsyncIterable<string>, watch: () => () => void) {
  let partial = "";
  let name = "";
  let data = "";
  let cancel = watch();
  try {
    for await (const chunk of body) {
      cancel();
      const lines = chunk.split("\n");
      lines[0] = partial + lines[0];
      partial = lines.pop() ?? "";
      for (const line of lines) {
        if (line.startsWith("event:")) name = line.slice(6).trim();
        if (line.startsWith("data:")) data += line.slice(5);
        if (line !== "") continue;
        yield { name, data };
        name = "";
        data = "";
      }
      cancel = watch();
    }
  } finally {
    cancel();
  }
}
