// Adds clients to the clusters of tests/harness, and has the other helpers that the tests share.

import { execFile } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, type TestContext } from "node:test";
import { promisify } from "node:util";
import { type Client, type ConnectOptions, connect } from "restante";
// This path also works from `build`, where the compiled tests run.
import { freePort, RESTANTE, Cluster as Servers, until } from "../../../tests/harness/harness.mjs";

export { freePort, until };
export const run = promisify(execFile);

for (const name of Object.keys(process.env)) if (name.startsWith("RESTANTE_")) delete process.env[name];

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

export class Cluster extends Servers {
  /** Starts servers, by default three, which run until the end of the test file. */
  static start(flags: (cluster: Cluster, name: string) => string[] | Promise<string[]> = () => [], names?: string[]) {
    const cluster = new Cluster(names && { names });
    after(() => cluster.close());
    return cluster.start((name) => flags(cluster, name));
  }

  /** What the clients of this cluster connect with. */
  get options(): ConnectOptions {
    return this.token ? { token: this.token, tls: this.ca ? { ca: this.ca } : false } : {};
  }

  /** Returns the addresses with the leader's first, so that a client begins there. */
  async leaderFirst(): Promise<[string, string, string]> {
    const name: string = await until(async () => (await this.api("GET", "/status")).leader);
    const leader = this.servers[this.names.indexOf(name)];
    return [leader, ...this.servers.filter((server) => server !== leader)] as [string, string, string];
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
      await run(RESTANTE, ["init", "--servers", "a=127.0.0.1,b=127.0.0.1,c=127.0.0.1", "--dir", path("")]);
      writeFileSync(path("jwt-secret"), JWT_SECRET, { mode: 0o600 });
      cluster.token = read("admin.toml").match(/token = "(.+)"/)?.[1];
      if (tls) cluster.ca = read("server-ca.pem");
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
