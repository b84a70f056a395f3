// Lets a worker start during an outage.

import { sleep } from "../async.js";
import { RestanteError } from "../errors.js";
import { isOutage, isTlsFailure, type Transport } from "../transport/transport.js";

/** The pause before a step is repeated, in milliseconds. */
const RETRY_MS = 1000;

/** Repeats a step of a worker's start until `signal` aborts. It logs each failure, since an address may be wrong. */
export async function retryStart<T>(transport: Transport, signal: AbortSignal, step: () => Promise<T>): Promise<T> {
  for (;;) {
    try {
      return await step();
    } catch (error) {
      if (!(error instanceof RestanteError) || !isOutage(error) || isTlsFailure(error)) throw error;
      transport.warn(`the worker cannot start yet, and will keep trying: ${error.message}`);
    }
    await sleep(RETRY_MS, signal);
  }
}
