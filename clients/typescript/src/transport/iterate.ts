import { Batcher, backoff, ignore, onAbort, sleep } from "../async.js";
import { asUnknown, OutcomeUnknownError } from "../errors.js";
import { isOutage, type Transport } from "./transport.js";

/**
 * Runs an iterator that ends when `signal` aborts or the client is closed.
 *
 * @param source It may also end the iteration itself, by aborting the controller.
 * @param release Frees what the iterator holds in the cluster. It runs once, however the iteration ends.
 */
export async function* iterate<T>(
  transport: Transport,
  signal: AbortSignal | undefined,
  source: (iteration: AbortController) => AsyncIterable<T>,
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
    for await (const item of source(controller)) {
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

/**
 * Writes the acks or commits of an iteration, and waits out any outage while that lasts. Any other failure ends the
 * iteration, whose next message might otherwise wait for the ack forever.
 */
export function confirmations(
  iteration: AbortController,
  write: (offsets: number[]) => Promise<void>,
): Batcher<number> {
  const writeThroughOutages = async (offsets: number[]) => {
    let isUnknown = false;
    for (let failures = 0; ; failures++) {
      try {
        return await write(offsets);
      } catch (error) {
        isUnknown ||= error instanceof OutcomeUnknownError;
        if (!isOutage(error) || iteration.signal.aborted) throw isUnknown ? asUnknown(error) : error;
        await sleep(backoff(failures));
      }
    }
  };
  return new Batcher(writeThroughOutages, () => iteration.abort());
}
