import { invalid } from "../errors.js";
import type { Network, Platform } from "./platform.js";

async function* read(response: Response): AsyncGenerator<string> {
  const reader = response.body?.getReader();
  const decoder = new TextDecoder();
  for (let chunk = await reader?.read(); chunk && !chunk.done; chunk = await reader?.read()) {
    yield decoder.decode(chunk.value, { stream: true });
  }
}

const network: Network = {
  hasSocketHeaders: false,

  async request({ url, ...request }) {
    try {
      // `keepalive` lets a page that is being left close its producer.
      const response = await fetch(url, { ...request, credentials: "omit", keepalive: request.method === "DELETE" });
      const header = (name: string) => response.headers.get(name) ?? undefined;
      return { status: response.status, header, body: read(response) };
    } catch (cause) {
      // A browser reports a forbidden origin in the same way as a server that is down.
      throw new Error("the request failed; is the server up, and this page in its --allow-origin?", { cause });
    }
  },

  socket(url, _headers, events) {
    const socket = new WebSocket(url);
    socket.onmessage = (event) => events.message(event.data);
    socket.onclose = (event) => events.closed(new Error(`the connection was closed with code ${event.code}`));
    return socket;
  },

  close() {},
};

export const web: Platform = {
  variable: () => undefined,
  file: () => undefined,
  label: () => ({}),
  defer(task) {
    // Unlike a timer, a message is not throttled in a background tab.
    const { port1, port2 } = new MessageChannel();
    port1.onmessage = () => {
      port1.close();
      task();
    };
    port2.postMessage(null);
  },
  onExit(task) {
    globalThis.addEventListener?.("pagehide", task);
    return () => globalThis.removeEventListener?.("pagehide", task);
  },
  onTermination: () => () => {},
  runAs: (_, code) => code(),
  owner: () => undefined,
  network({ ca, cert }) {
    if (ca || cert) throw invalid("tls.ca and tls.cert need Node; a browser uses the certificates that it has");
    return network;
  },
};
