#!/usr/bin/env node
// The program `restante-worker`.

import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { ignore } from "../async.js";
import { invalid, messageOf } from "../errors.js";
import { setLogLevel } from "./log.js";
import { STOP_SIGNALS } from "./protocol.js";
import { watchSources } from "./reload.js";
import { parseSettings, type Settings, USAGE } from "./settings.js";
import { Supervisor } from "./supervisor.js";

async function serveHealth(supervisor: Supervisor, address: Settings["health"]): Promise<void> {
  const server = createServer((request, response) => {
    const probe = request.url?.match(/^\/health\/(live|ready)(\?|$)/)?.[1] as "live" | "ready" | undefined;
    if (!probe) response.writeHead(404).end("use /health/live or /health/ready\n");
    else if (supervisor.health()[probe]) response.end(`${probe}\n`);
    else response.writeHead(503).end(`not ${probe}\n`);
  });
  await once(server.listen(address), "listening").catch((error) => {
    throw invalid(`cannot serve --health: ${messageOf(error)}`);
  });
}

function version(): string {
  return JSON.parse(readFileSync(new URL("../../../package.json", import.meta.url), "utf8")).version;
}

async function main(): Promise<number> {
  const settings = parseSettings(process.argv.slice(2));
  if (typeof settings === "string") {
    console.log(settings === "help" ? USAGE : `restante-worker ${version()}`);
    return 0;
  }
  setLogLevel(settings.logLevel);
  if (process.platform === "win32") throw invalid("Windows is not supported; use WSL, or call tasks.worker().run()");
  // An edit that is undone must apply at once, although it looks like an older release.
  if (settings.reload) process.env.RESTANTE_ACTIVATE_RELEASE = "1";
  const supervisor = new Supervisor(settings);
  if (settings.health) await serveHealth(supervisor, settings.health);
  if (settings.reload) await watchSources(settings.file, settings.reloadFolders, (file) => supervisor.reload(file));
  // A closed terminal must not prevent an orderly stop.
  process.stderr.on("error", ignore);
  for (const signal of STOP_SIGNALS) process.on(signal, () => supervisor.onSignal(signal));
  return supervisor.run();
}

main().then(process.exit, (error) => {
  console.error(`restante-worker: error: ${messageOf(error)}; see restante-worker --help`);
  process.exit(2);
});
