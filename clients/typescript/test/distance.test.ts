import assert from "node:assert/strict";
import { once } from "node:events";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { type TestContext, test } from "node:test";
import { startSecured } from "./cluster.js";

const cluster = await startSecured({ tls: true });
const ROUND_TRIP_MS = 1500;

/** Returns an address that leads to `target` with a long round trip, which a new connection also pays for TCP. */
async function distant(t: TestContext, target: string): Promise<string> {
  const [host, port] = target.split(":");
  const copy = (from: Socket, to: Socket, opensAt: number) => {
    let last = Promise.resolve();
    const later = (action: () => void) => {
      const delay = Math.max(opensAt - performance.now(), 0) + ROUND_TRIP_MS / 2;
      const due = new Promise((resolve) => setTimeout(resolve, delay));
      last = Promise.all([last, due]).then(action);
    };
    from.on("data", (chunk) => later(() => to.write(chunk)));
    from.on("error", () => {}).on("close", () => later(() => to.destroy()));
  };
  const proxy = createServer((near) => {
    const far = connect(Number(port), host);
    copy(near, far, performance.now() + ROUND_TRIP_MS);
    copy(far, near, 0);
  });
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  // The proxy outlasts the hooks that close its clients.
  proxy.unref();
  t.signal.addEventListener("abort", () => proxy.close());
  return `127.0.0.1:${(proxy.address() as AddressInfo).port}`;
}

test("the default timeouts work over a round trip of 1.5 s, with TLS and a token", async (t) => {
  const servers = await Promise.all(cluster.servers.map((server) => distant(t, server)));
  const work = async (addresses: string[]) => {
    const client = cluster.connect(t, { servers: addresses, timeoutMs: undefined });
    const name = `distant-${addresses.length}`;
    const near = cluster.connect(t).queue(name);
    await near.declare({ resultTtlMs: 600_000 });
    const [{ id }] = await Promise.all([client.queue(name).send("x"), client.worker({ [name]: () => 7 }).start()]);
    assert.equal((await near.job(id).result()).json(), 7);
    assert.deepEqual(client.warnings, []);
  };
  await Promise.all([work(servers), work(servers.slice(0, 1))]);
});
