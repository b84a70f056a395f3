// Runs applications under `restante-worker`.

import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join, resolve } from "node:path";
import type { TestContext } from "node:test";
import { type Cluster, until } from "./cluster.js";

/** Starts `restante-worker`, and stops it after the test. */
export function supervise(t: TestContext, cluster: Cluster, cwd: string, args: string[]) {
  const env = {
    ...process.env,
    RESTANTE_SERVERS: cluster.servers.join(),
    RESTANTE_TOKEN: cluster.options.token as string,
  };
  const child = spawn(resolve("dist/esm/supervisor/cli.js"), args, { cwd, env, stdio: ["ignore", "ignore", "pipe"] });
  const status = once(child, "close").then(([code]) => code as number | null);
  const stop = () => {
    child.kill();
    return status;
  };
  const logged = (text: string) =>
    until(() => worker.log.includes(text)).catch(() => Promise.reject(new Error(`no "${text}" in: ${worker.log}`)));
  const worker = { child, log: "", status, stop, logged };
  child.stderr.on("data", (data) => (worker.log += data));
  t.after(stop);
  return worker;
}

/** Writes a module that has `tasks`, `task` to define one in `queue`, and `note` to record an event. */
export function application(t: TestContext, cluster: Cluster, queue: string, source: string, settings: object = {}) {
  const folder = resolve("build/applications", queue);
  rmSync(folder, { recursive: true, force: true });
  mkdirSync(folder, { recursive: true });
  writeFileSync(join(folder, "notes"), "");
  const head = `import { execSync, spawn } from "node:child_process";
    import { appendFileSync, existsSync } from "node:fs";
    import { connect, Tasks } from "restante";
    export const tasks = new Tasks(connect(), { queues: { ${queue}: ${JSON.stringify({ backoffMs: 1, ...settings })} } });
    const task = (name, handler, options) => tasks.task(name, handler, { queue: "${queue}", ...options });
    const note = (kind, value = process.pid) => appendFileSync("notes", kind + " " + value + "\\n");
    const forever = () => new Promise(() => {});
    const released = async () => { while (!existsSync("release")) await new Promise((it) => setTimeout(it, 20)); };`;
  const write = (body: string) => writeFileSync(join(folder, "app.mjs"), `${head}\n${body}`);
  write(source);
  const handle = cluster.connect(t).queue(queue);
  const spawnWorker = (flags = "") => supervise(t, cluster, folder, `app.mjs ${flags}`.trim().split(" "));
  return {
    queue: handle,
    write,
    spawn: spawnWorker,
    async start(flags?: string) {
      const worker = spawnWorker(flags);
      await worker.logged("worker ready");
      return worker;
    },
    send: async (task: string, options = {}) =>
      handle.job((await handle.send({}, { headers: { task }, ...options })).id),
    release: () => writeFileSync(join(folder, "release"), ""),
    notes(kind: string): number[] {
      const lines = readFileSync(join(folder, "notes"), "utf8").matchAll(new RegExp(`^${kind} (\\d+)\n`, "gm"));
      return [...lines].map(([, value]) => Number(value));
    },
  };
}

/** A zombie does not run, and a container may never reap it. */
export function isRunning(pid: number): boolean {
  return /^\s*[^Z\s]/.test(spawnSync("ps", ["-o", "stat=", "-p", String(pid)], { encoding: "utf8" }).stdout);
}
