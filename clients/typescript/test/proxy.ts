import { once } from "node:events";
import { createServer, type IncomingMessage, request } from "node:http";
import { type AddressInfo, connect } from "node:net";
import { type Duplex, pipeline } from "node:stream";
import type { TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

/** A reverse proxy that serves one server under `/base`, and can lose responses and cut connections. */
export class FaultyProxy {
  url = "";
  /** The method and the path of each request. */
  readonly requests: string[] = [];
  /** Decides whether the response to a request is lost after the server has handled it. */
  loses: (request: string) => boolean = () => false;
  /** While it is set, every new request fails. */
  isDown = false;
  /** The characters of all request bodies. */
  uploaded = 0;
  /** Limits what a WebSocket's client receives, in bytes per millisecond. */
  downloadRate: number | undefined;
  readonly #sockets = new Set<Duplex>();

  static async start(t: TestContext, target: string): Promise<FaultyProxy> {
    const proxy = new FaultyProxy();
    const [host, port] = target.split(":");
    const accept = (incoming: IncomingMessage) => {
      const path = incoming.url?.match(/^\/base(\/.*)/)?.[1];
      if (!path || proxy.isDown) return void incoming.socket.destroy();
      proxy.requests.push(`${incoming.method} ${path}`);
      return path;
    };
    const server = createServer((incoming, outgoing) => {
      const { method, headers } = incoming;
      const path = accept(incoming);
      if (!path) return;
      proxy.uploaded += Number(headers["content-length"] ?? 0);
      const forwarded = request({ host, port, path, method, headers, agent: false }, (response) => {
        if (proxy.loses(`${method} ${path}`)) return void outgoing.destroy();
        outgoing.writeHead(response.statusCode ?? 502, response.headers).flushHeaders();
        response.pipe(outgoing);
      });
      incoming.pipe(forwarded).on("error", () => outgoing.destroy());
      outgoing.on("close", () => forwarded.destroy());
    });
    server.on("upgrade", (incoming, socket) => {
      const path = accept(incoming);
      if (!path) return;
      const upstream = connect(Number(port), host);
      const headers = Object.entries(incoming.headers).map(([name, value]) => `${name}: ${value}\r\n`);
      upstream.write(`GET ${path} HTTP/1.1\r\n${headers.join("")}\r\n`);
      socket.pipe(upstream);
      pipeline(
        upstream,
        (chunks) => proxy.#throttle(chunks),
        socket,
        () => {},
      );
      socket.on("error", () => {}).on("close", () => upstream.destroy());
    });
    server.on("connection", (socket) => proxy.#sockets.add(socket));
    await once(server.listen(0, "127.0.0.1"), "listening");
    // The proxy outlasts the hooks that close its clients.
    server.unref();
    t.signal.addEventListener("abort", () => server.close());
    proxy.url = `http://127.0.0.1:${(server.address() as AddressInfo).port}/base`;
    return proxy;
  }

  async *#throttle(chunks: AsyncIterable<Buffer>): AsyncGenerator<Buffer> {
    for await (const chunk of chunks) {
      yield chunk;
      if (this.downloadRate) await sleep(chunk.length / this.downloadRate);
    }
  }

  cut(): void {
    for (const socket of this.#sockets) socket.destroy();
  }
}
