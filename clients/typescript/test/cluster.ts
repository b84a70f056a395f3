// Real servers for the tests. The program is `RESTANTE`, or else `restante` on the path.

import assert from "node:assert/strict";
import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { type Client, type ConnectOptions, connect } from "restante";

export const PROGRAM = process.env.RESTANTE ?? "restante";
export const run = promisify(execFile);

for (const name of Object.keys(process.env)) if (name.startsWith("RESTANTE_")) delete process.env[name];

/** Polls `condition` until it returns a truthy value, and returns that. */
export async function until<T>(condition: () => T | Promise<T>): Promise<NonNullable<T>> {
  for (const deadline = Date.now() + 60_000; ; await sleep(20)) {
    const value = await condition();
    if (value) return value;
    assert.ok(Date.now() < deadline, `timed out waiting for ${condition}`);
  }
}

export function gate<T = void>() {
  let open!: (value: T) => void;
  const opened = new Promise<T>((resolve) => (open = resolve));
  return { open, opened };
}

export async function collect<T>(items: AsyncIterable<T>): Promise<T[]> {
  const all = [];
  for await (const item of items) all.push(item);
  return all;
}

/** Changes a client's timeout, so that only the calls that are meant to time out have a short one. */
export function setTimeoutMs(client: Client, timeoutMs: number): void {
  Reflect.get(client, "context").transport.settings.timeoutMs = timeoutMs;
}

export const range = (count: number) => Array.from({ length: count }, (_, index) => index);

/** Finds a port below the ephemeral range, so that no outgoing connection takes it before its server starts. */
export async function freePort(): Promise<number> {
  for (;;) {
    const port = 10_000 + Math.floor(Math.random() * 10_000);
    const server = createServer().listen(port, "127.0.0.1");
    try {
      await once(server, "listening");
    } catch {
      continue;
    }
    await once(server.close(), "close");
    return port;
  }
}

export class Cluster {
  readonly folder = mkdtempSync(join(tmpdir(), "restante-typescript-"));
  servers: string[] = [];
  /** What the clients of this cluster connect with. */
  options: ConnectOptions = {};
  #commands: string[][] = [];
  readonly #processes: ChildProcess[] = [];

  /** Starts three servers, which run until the end of the test file. */
  static async start(flags: (cluster: Cluster, name: string) => string[] | Promise<string[]> = () => []) {
    const cluster = new Cluster();
    const stop = () => {
      for (const child of cluster.#processes) child.kill("SIGKILL");
      rmSync(cluster.folder, { recursive: true, force: true, maxRetries: 10 });
    };
    after(stop);
    process.on("exit", stop).on("uncaughtExceptionMonitor", stop);
    // The test runner ends a file that has timed out with this signal.
    process.once("SIGTERM", () => process.exit(1));
    const ports = new Set<number>();
    while (ports.size < 3) ports.add(await freePort());
    cluster.servers = [...ports].map((port) => `127.0.0.1:${port}`);
    const members = cluster.servers.map((address, index) => `${"abc"[index]}=${address}`).join();
    for (const name of "abc") {
      const own = ["--name", name, "--data", join(cluster.folder, name), "--cluster", members];
      cluster.#commands.push(["serve", ...own, "--log", "error", ...(await flags(cluster, name))]);
    }
    await cluster.heal();
    return cluster;
  }

  /** Resumes or restarts all servers, and waits until each serves. */
  async heal(): Promise<void> {
    for (const [index, command] of this.#commands.entries()) {
      if (this.#processes[index]?.kill("SIGCONT")) continue;
      this.#processes[index] = spawn(PROGRAM, command, { stdio: ["ignore", "ignore", "inherit"] });
    }
    for (const server of this.servers) {
      const client = connect({ ...this.options, servers: server });
      await until(() => client.queues().catch(() => undefined));
      await client.close();
    }
  }

  async kill(server: string): Promise<void> {
    const child = this.#processes[this.servers.indexOf(server)] as ChildProcess;
    child.kill("SIGKILL");
    await once(child, "exit");
  }

  /** Makes a server hang: it accepts connections, and answers nothing. */
  freeze(server: string): void {
    this.#processes[this.servers.indexOf(server)]?.kill("SIGSTOP");
  }

  /** Returns the addresses with the leader's first, so that a client begins there. */
  async leaderFirst(): Promise<[string, string, string]> {
    const name: string = await until(async () => (await this.api("GET", "/status")).leader);
    const leader = this.servers["abc".indexOf(name)];
    return [leader, ...this.servers.filter((server) => server !== leader)] as [string, string, string];
  }

  /** Calls the HTTP API without the client under test. */
  async api(method: string, path: string, body?: object) {
    const { token } = this.options;
    const headers = { "content-type": "application/json", ...(token && { authorization: `Bearer ${token}` }) };
    const response = await fetch(`http://${this.servers[0]}/v1${path}`, {
      method,
      headers,
      body: JSON.stringify(body),
    });
    const text = await response.text();
    assert.ok(response.ok, text);
    return JSON.parse(text || "null");
  }

  /** Returns a client that is closed after the test. Its timeout allows for a loaded machine. */
  connect(t: TestContext, options: ConnectOptions = {}): Client & { warnings: string[] } {
    const warnings: string[] = [];
    const logger = { warn: (message: string) => void warnings.push(message) };
    const client = connect({ servers: this.servers, timeoutMs: 60_000, logger, ...this.options, ...options });
    t.after(() => client.close());
    return Object.assign(client, { warnings });
  }

  /** Runs an ES module in a process of its own, which finds the cluster through the environment. */
  script(source: string, env: Record<string, string> = {}) {
    const environment = { ...process.env, RESTANTE_SERVERS: this.servers.join(), ...env };
    return run(process.execPath, ["--input-type=module", "--eval", source], { env: environment, timeout: 60_000 });
  }
}

export const JWT_SECRET = "a secret that has at least 32 bytes";

/** Starts a cluster that requires authentication. Its clients have the administrator's token. */
export function startSecured({ tls }: { tls: boolean }): Promise<Cluster> {
  return Cluster.start(async (cluster, name) => {
    const path = (file: string) => join(cluster.folder, "init", file);
    const read = (file: string) => readFileSync(path(file), "utf8");
    if (name === "a") {
      await run(PROGRAM, ["init", "--servers", "a=127.0.0.1,b=127.0.0.1,c=127.0.0.1", "--dir", path("")]);
      writeFileSync(path("jwt-secret"), JWT_SECRET, { mode: 0o600 });
      cluster.options = {
        token: read("admin.toml").match(/token = "(.+)"/)?.[1],
        tls: tls && { ca: read("server-ca.pem") },
      };
    }
    const hash = read("servers/a/restante.toml").match(/admin-token-hash = "(.+)"/)?.[1] ?? "";
    const jwt = ["--jwt-secret-file", path("jwt-secret"), "--jwt-issuer", "test", "--jwt-audience", "restante"];
    const server = path(`servers/${name}/server`);
    const certificates = [
      "--tls-cert",
      `${server}.pem`,
      "--tls-key",
      `${server}.key`,
      "--peer-ca",
      path("server-ca.pem"),
    ];
    return ["--auth", "--admin-token-hash", hash, ...jwt, "--jwt-roles-claim", "roles", ...(tls ? certificates : [])];
  });
}
