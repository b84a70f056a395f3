// Starts Restante servers for the tests that are written in JavaScript or TypeScript.
//
//     import { after } from "node:test";
//     import { Cluster } from "./harness.mjs";
//
//     const cluster = await new Cluster().start();
//     after(() => cluster.close());
//     await cluster.kill((await cluster.api("GET", "/status")).leader);
//
// The binary is `RESTANTE`, or else `restante` on the path. If this process fails, it prints the end of each program's
// log. harness.d.mts has the types and the documentation.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { closeSync, mkdtempSync, openSync, readFileSync, rmSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { connect } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

export const RESTANTE = process.env.RESTANTE ?? "restante";
export const TIMEOUT_MS = 60_000;

const root = mkdtempSync(join(tmpdir(), "restante-"));
const programs = new Set();

process.on("exit", (status) => {
  for (const program of programs) {
    program.child.kill(program.stopSignal);
    if (status !== 0) console.error(program.endOfLog());
  }
  rmSync(root, { recursive: true, force: true, maxRetries: 10 });
});
// Node skips the exit handlers when a signal ends it. The test runner sends SIGTERM to a file that has timed out.
for (const signal of ["SIGINT", "SIGTERM"]) process.once(signal, () => process.exit(1));

export async function until(condition, { describe = () => String(condition), intervalMs = 20, timeoutMs = TIMEOUT_MS } = {}) {
  for (const deadline = Date.now() + timeoutMs; ; await sleep(intervalMs)) {
    const value = await condition();
    if (value) return value;
    for (const program of programs) program.check();
    if (Date.now() > deadline) assert.fail(`timed out waiting for ${describe()}`);
  }
}

function succeeds(promise) {
  return promise.then(() => true).catch(() => false);
}

export async function freePort() {
  for (let attempt = 0; attempt < 1000; attempt++) {
    // The reservation is the UDP port of the same number, as in the Rust tests, which share this range. The
    // range is below the ephemeral one, so no outgoing connection takes the port either.
    const port = randomInt(10_000, 22_000);
    const reservation = createSocket("udp4").bind(port, "127.0.0.1").unref();
    if (await succeeds(once(reservation, "listening"))) {
      const probe = connect(port, "127.0.0.1");
      if (!(await succeeds(once(probe, "connect")))) return port;
      probe.destroy();
    }
    reservation.close();
  }
  throw new Error("cannot reserve a port on 127.0.0.1; check that the loopback interface is up");
}

export class Program {
  isStarted = false;
  #log = join(mkdtempSync(join(root, "program-")), "log");

  constructor(title, command, { env = {}, stopSignal = "SIGKILL" } = {}) {
    this.title = title;
    this.command = command;
    this.env = env;
    this.stopSignal = stopSignal;
  }

  start() {
    assert.ok(!this.isStarted, `${this.title} is already started; stop it first`);
    const [file, ...args] = this.command;
    const log = openSync(this.#log, "a");
    const child = spawn(file, args, { env: { ...process.env, ...this.env }, stdio: ["ignore", log, log] });
    closeSync(log);
    // A child that was not spawned must not be kept: until it has emitted its error, `kill` signals our own process group.
    if (child.pid === undefined) {
      child.on("error", () => {});
      const advice = file === RESTANTE ? "set RESTANTE to the path of a build" : "install it";
      throw new Error(`cannot run ${file} for ${this.title}; ${advice}`);
    }
    this.child = child;
    this.isStarted = true;
    programs.add(this);
    return this;
  }

  async stop() {
    this.isStarted = false;
    if (this.child?.kill(this.stopSignal)) await once(this.child, "exit");
  }

  check() {
    const status = this.child.exitCode ?? this.child.signalCode;
    if (this.isStarted && status !== null) assert.fail(`${this.title} has exited with ${status}\n${this.endOfLog()}`);
  }

  endOfLog() {
    return [`== ${this.title}`, ...readFileSync(this.#log, "utf8").trimEnd().split("\n").slice(-20)].join("\n");
  }
}

export class Cluster {
  folder = mkdtempSync(join(root, "cluster-"));
  #programs = new Map();

  constructor({ names = ["a", "b", "c"], servers = [], basePath = "", token } = {}) {
    this.names = names;
    this.servers = [...servers];
    this.basePath = basePath;
    this.token = token;
  }

  async start(flags = () => []) {
    while (this.servers.length < this.names.length) this.servers.push(`127.0.0.1:${await freePort()}`);
    const members = this.names.map((name, index) => `${name}=${this.servers[index]}`).join();
    for (const [index, name] of this.names.entries()) {
      const given = await flags(name);
      const own = ["--name", name, "--cluster", members, "--data", join(this.folder, name)];
      const command = [RESTANTE, "serve", ...(given.includes("--config") ? [] : own), ...given];
      this.#programs.set(name, new Program(`server ${name} on ${this.servers[index]}`, command));
    }
    await this.heal();
    return this;
  }

  get running() {
    return this.names.filter((name) => this.#programs.get(name)?.isStarted);
  }

  #program(server) {
    return this.#programs.get(this.names[this.servers.indexOf(server)] ?? server);
  }

  kill(server) {
    return this.#program(server).stop();
  }

  freeze(server) {
    this.#program(server).child.kill("SIGSTOP");
  }

  async heal() {
    for (const program of this.#programs.values()) {
      if (program.isStarted) program.child.kill("SIGCONT");
      else program.start();
    }
    await this.untilReady();
  }

  async untilReady() {
    const voters = this.names.length >= 3 ? 3 : 1;
    for (const address of this.servers) {
      let seen;
      const isReady = async () => {
        try {
          await this.#request(address, "GET", "/health/ready");
          // A server rejects the token until it has applied the entry that installs it.
          seen = await this.#request(address, "GET", "/v1/cluster");
        } catch (error) {
          seen = error;
          return false;
        }
        return JSON.parse(seen).servers.filter((server) => server.voter && server.ready).length >= voters;
      };
      await until(isReady, { describe: () => `${address} to be ready: ${seen}`, intervalMs: 50 });
    }
  }

  async close() {
    await Promise.all(this.running.map((name) => this.kill(name)));
  }

  async api(method, path, body) {
    const address = this.servers[this.names.indexOf(this.running[0])];
    return JSON.parse((await this.#request(address, method, `/v1${path}`, body)) || "null");
  }

  // `fetch` cannot be given a CA.
  async #request(address, method, path, body) {
    const url = `${this.ca ? "https" : "http"}://${address}${this.basePath}${path}`;
    const headers = { "content-type": "application/json" };
    if (this.token) headers.authorization = `Bearer ${this.token}`;
    const options = { method, headers, ca: this.ca, agent: false, signal: AbortSignal.timeout(TIMEOUT_MS) };
    const response = await new Promise((resolve, reject) => {
      (this.ca ? https : http).request(url, options, resolve).on("error", reject).end(JSON.stringify(body));
    });
    const answer = await text(response);
    assert.ok(response.statusCode < 300, `${method} ${url}: ${response.statusCode} ${answer}`);
    return answer;
  }
}
