// Lets a worker start during an outage.

import { sleep } from "../async.js";
import { RestanteError } from "../errors.js";
import { isOutage, type Transport } from "../transport/transport.js";

/** The pause before a step is repeated, in milliseconds. */
const RETRY_MS = 1000;
/** Node's codes for a certificate that is not accepted, and for a failed TLS handshake. */
const TLS_CODE = /CERT|^UNABLE_TO_|^ERR_(TLS|SSL)_|^EPROTO$/;

/** The transport reports a server with such a failure as unavailable, but waiting does not correct TLS settings. */
function isTlsFailure(error: unknown): boolean {
  const { code, cause } = error as { code?: unknown; cause?: unknown };
  return TLS_CODE.test(String(code)) || (Boolean(cause) && isTlsFailure(cause));
}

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
