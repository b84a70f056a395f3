// Run by `screenshots`: screenshots.mjs SECONDS FOLDER
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { chromium } from "playwright-core";

const { CHROMIUM, RESTANTE_URL } = process.env;
const [seconds, folder] = process.argv.slice(2);
let isRunning = true;

async function api(method, path, body) {
  const headers = { "Content-Type": "application/json" };
  const response = await fetch(`${RESTANTE_URL}/v1/${path}`, { method, headers, body: JSON.stringify(body) });
  const text = await response.text();
  assert.ok(response.ok, `${method} ${path}: ${text}`);
  return text && JSON.parse(text);
}

function send(queue, task, count) {
  const payload = (id) => JSON.stringify({ order_id: id, email: `customer${id}@example.com` });
  const messages = Array.from({ length: count }, (_, index) => ({ to: { queue }, headers: { task }, payload: payload(index + 1) }));
  return api("POST", "messages/batch", { messages });
}

/** Receives up to `count` jobs, acks them or fails them with `reason(offset)`, and returns their number. */
async function work(queue, count, reason) {
  const { messages } = await api("POST", `queues/${queue}/receive`, { max_messages: count, name: "worker" });
  const settle = ({ lease, offset }) =>
    reason ? api("POST", `leases/${lease}/nack`, { reason: reason(offset) }) : api("POST", `leases/${lease}/ack`);
  await Promise.all(messages.map(settle));
  return messages.length;
}

/** Sends about `rate` jobs per second, in waves whose peaks exceed what the worker takes. */
async function flow(queue, task, rate) {
  await api("PUT", `queues/${queue}`, {});
  for (let second = 0; isRunning; second++) {
    const count = Math.ceil(rate * (1 + 0.5 * Math.sin(second / (10 + rate / 4))));
    await Promise.all([sleep(1000), send(queue, task, count).then(() => work(queue, Math.ceil(1.2 * rate)))]);
  }
}

async function fail(task, count, reason) {
  await send("shop", task, count);
  for (let left = count; left > 0; ) left -= await work("shop", 50, reason);
}

await api("PUT", "queues/shop", { max_attempts: 1 });
await fail("send_receipt", 142, (id) => `SMTPServerDisconnected: no answer for message ${id}`);
await fail("charge_card", 90, (id) => `CardDeclined: the card of order ${id} was declined`);
await fail("update_stock", 20, () => "KeyError: 'warehouse'");
await api("PUT", "queues/exports", { paused: true });
await send("exports", "export_orders", 37);
const flows = [flow("thumbnails", "resize", 60), flow("emails", "send_email", 35), flow("webhooks", "notify", 12), flow("sms", "send_sms", 2)];
await sleep(1000 * seconds);

const browser = await chromium.launch({ executablePath: CHROMIUM });
const page = await browser.newPage({ viewport: { width: 1440, height: 1080 } });

async function capture(file, text) {
  await page.getByText(text).filter({ visible: true }).first().waitFor();
  await page.mouse.move(0, 0);
  // The cards load independently, and rates need two polls.
  await sleep(6000);
  await page.screenshot({ path: `${folder}/${file}` });
}

await page.goto(RESTANTE_URL);
await page.getByText("5 min", { exact: true }).click();
await capture("console.png", "thumbnails");
await page.getByRole("link", { name: "Show failures" }).first().click();
await capture("console-jobs.png", "SMTPServerDisconnected");
await browser.close();
isRunning = false;
await Promise.all(flows);
