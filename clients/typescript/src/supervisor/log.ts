// The log of `restante-worker`. Its format and its lines are those of the Python client's program.

import { LOG_LEVELS, type LogLevel, localTime } from "../transport/transport.js";

let threshold = LOG_LEVELS.indexOf("info");

export function setLogLevel(level: LogLevel): void {
  threshold = LOG_LEVELS.indexOf(level);
}

export function isLogged(level: LogLevel): boolean {
  return LOG_LEVELS.indexOf(level) >= threshold;
}

/** Writes a line with the local time. `pid` is the process that it is about. */
export function log(level: LogLevel, message: string, pid: number | undefined = process.pid): void {
  if (!isLogged(level)) return;
  console.error(`${localTime()} ${level.toUpperCase()} [${pid}] restante.tasks: ${message}`);
}
