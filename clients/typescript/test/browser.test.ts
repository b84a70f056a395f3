import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { test } from "node:test";
import { build } from "esbuild";
import { chromium } from "playwright-core";
import { startSecured } from "./cluster.js";

const cluster = await startSecured({ tls: false });

declare const restante: typeof import("restante");
declare function killServer(): Promise<void>;

test("a bundle runs tasks, an inbox and a topic in Chromium, through a killed leader", async (t) => {
  // The build fails if the bundle needs a module of Node.
  const stdin = { contents: 'export * from "restante"', resolveDir: process.cwd() };
  const bundle = await build({ stdin, bundle: true, platform: "browser", globalName: "restante", write: false });
  const site = createServer((_, response) =>
    response.writeHead(200, { "content-type": "text/html" }).end("<title>x</title>"),
  );
  await once(site.listen(0, "127.0.0.1"), "listening");
  const browser = await chromium.launch({ executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium" });
  t.after(() => browser.close().finally(() => site.close()));
  const page = await browser.newPage();
  const errors: Error[] = [];
  page.on("pageerror", (error) => errors.push(error));
  await page.goto(`http://127.0.0.1:${(site.address() as AddressInfo).port}/`);
  await page.addScriptTag({ content: bundle.outputFiles[0]?.text ?? "" });
  const servers = await cluster.leaderFirst();
  await page.exposeFunction("killServer", () => cluster.kill(servers[0]));

  const results = await page.evaluate(
    async (options) => {
      const client = restante.connect({ ...options, timeoutMs: 60_000 });
      const tasks = new restante.Tasks(client, { queues: { default: { graceMs: 60_000 } } });
      const survive = tasks.task("survive", (_, { job }) => killServer().then(() => job.deliveryCount));
      const inbox = await client.register("tab");
      const topic = client.topic("news");
      await Promise.all([inbox.subscribe("news"), topic.retain(), tasks.worker().start()]);
      const next = inbox.consume().next();
      const deliveries = await (await survive.enqueue()).result();
      await topic.publish(Uint8Array.of(255, 0));
      const [{ value: received }, { value: replayed }] = await Promise.all([next, topic.read().next()]);
      await received?.ack();
      const denied = await restante
        .connect({ ...options, token: "wrong" })
        .worker({ default() {} })
        .run()
        .catch((error) => error.name);
      await client.close();
      return [deliveries, [...(received?.bytes() ?? [])], replayed?.offset, denied];
    },
    { servers, token: cluster.options.token as string },
  );
  assert.deepEqual([results, errors], [[1, [255, 0], 1, "AuthenticationError"], []]);
});
