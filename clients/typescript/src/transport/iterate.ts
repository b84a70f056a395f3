import { ignore, onAbort } from "../async.js";
import type { Transport } from "./transport.js";

/**
 * Runs an iterator that ends when `signal` aborts or the client is closed.
 *
 * @param release Frees what the iterator holds in the cluster. It runs once, however the iteration ends.
 */
export async function* iterate<T>(
  transport: Transport,
  signal: AbortSignal | undefined,
  source: (signal: AbortSignal) => AsyncIterable<T>,
  release: () => Promise<void> = async () => {},
): AsyncGenerator<T, void, undefined> {
  const controller = new AbortController();
  let released: Promise<void> | undefined;
  const close = () => {
    controller.abort();
    released ??= release();
    return released;
  };
  const closeWithClient = () => close().catch(ignore);
  const forget = onAbort(signal, () => controller.abort());
  transport.resources.add(closeWithClient);
  try {
    for await (const item of source(controller.signal)) {
      yield item;
      if (controller.signal.aborted) return;
    }
  } catch (error) {
    if (!controller.signal.aborted) throw error;
  } finally {
    forget();
    await close().finally(() => transport.resources.delete(closeWithClient));
  }
}
