import { Client } from "./client.js";
import { web } from "./platform/web.js";
import type { ConnectOptions } from "./settings.js";

export * from "./index.js";

/**
 * Creates a client. It connects on first use, so a module can call this at its top level.
 *
 * @throws {@link InvalidArgumentError} if an address or another option is malformed.
 */
export function connect(options: ConnectOptions = {}): Client {
  return new Client(options, web);
}
