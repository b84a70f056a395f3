// Node's own HTTP client is used in place of `fetch`, because it takes certificates, costs less per request, and tells
// whether a failed request was sent.

import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { hostname } from "node:os";
import { setImmediate } from "node:timers";
import { TextDecoder, TextEncoder } from "node:util";
import { invalid, messageOf } from "../errors.js";
import { provideCodecs } from "../payload.js";
import type { TlsOptions } from "../settings.js";
import { type HttpResponse, type Network, NotSent, type Platform } from "./platform.js";
import { owner, runAs } from "./subprocesses.js";
import { WebSocket } from "./websocket.js";

/** Idle connections are closed before the server's 15 s, so that no request meets one that is closing. */
const IDLE_MS = 10_000;

// jsdom hides these globals, as it does `setImmediate`.
provideCodecs({ TextDecoder, TextEncoder } as unknown as typeof globalThis);

const exitTasks = new Set<() => void>();

function runExitTasks(): void {
  for (const task of [...exitTasks]) task();
}

function toResponse(response: http.IncomingMessage): HttpResponse {
  const header = (name: string) => response.headers[name]?.toString();
  return { status: response.statusCode ?? 0, header, body: response.setEncoding("utf8") };
}

function network({ ca, cert, key }: TlsOptions): Network {
  const pem = (value: TlsOptions["ca"]) => (value instanceof Uint8Array ? Buffer.from(value) : value);
  const tls = { ca: pem(ca), cert: pem(cert), key: pem(key) };
  const plain = new http.Agent({ keepAlive: true, timeout: IDLE_MS });
  const secure = new https.Agent({ keepAlive: true, timeout: IDLE_MS, ...tls });
  return {
    hasSocketHeaders: true,

    request: ({ method, url, headers, body, signal }) =>
      new Promise((resolve, reject) => {
        const isSecure = url.startsWith("https:");
        const options = { method, headers, signal, agent: isSecure ? secure : plain };
        const request = (isSecure ? https : http).request(url, options, (response) => resolve(toResponse(response)));
        let isConnected = false;
        request.on("socket", (socket) => {
          isConnected = request.reusedSocket;
          if (!isConnected) socket.once(isSecure ? "secureConnect" : "connect", () => (isConnected = true));
        });
        request.on("error", (error: NodeJS.ErrnoException) => {
          // A failure at all addresses of a host has a code, but no message.
          reject(isConnected ? error : new NotSent(error.message || error.code, { cause: error }));
        });
        request.end(body);
      }),

    socket(url, headers, events) {
      const socket = new WebSocket(url, { headers, perMessageDeflate: false, ...tls });
      let upgraded: http.IncomingMessage["socket"] | undefined;
      socket.on("upgrade", (response) => (upgraded = response.socket));
      socket.on("message", (data) => events.message(data.toString()));
      socket.on("unexpected-response", (_, response) => events.refused(toResponse(response)));
      socket.on("error", (error) => events.closed(error));
      socket.on("close", () => events.closed(new Error("the connection was closed")));
      return {
        send: (text) => socket.send(text),
        bytesRead: () => upgraded?.bytesRead ?? 0,
        unref: () => upgraded?.unref(),
        // A closing handshake with a server that hangs would keep the process alive.
        close: () => socket.terminate(),
      };
    },

    close() {
      plain.destroy();
      secure.destroy();
    },
  };
}

export const node: Platform = {
  variable: (name) => process.env[name],
  file(variable) {
    const path = process.env[variable];
    try {
      return path ? readFileSync(path, "utf8") : undefined;
    } catch (error) {
      throw invalid(`cannot read the file that ${variable} names: ${messageOf(error)}`, error);
    }
  },
  label: () => ({ host: hostname(), pid: process.pid }),
  defer: (task) => void setImmediate(task),
  onExit(task) {
    if (exitTasks.size === 0) process.on("beforeExit", runExitTasks);
    exitTasks.add(task);
    return () => {
      exitTasks.delete(task);
      if (exitTasks.size === 0) process.off("beforeExit", runExitTasks);
    };
  },
  onTermination(task) {
    process.on("exit", task);
    return () => process.off("exit", task);
  },
  runAs,
  owner,
  network,
};
