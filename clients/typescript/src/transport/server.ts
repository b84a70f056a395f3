import { startTimeout } from "../async.js";
import { fromProblem, InvalidArgumentError, RejectedError, type RestanteError } from "../errors.js";
import type { HttpResponse, Network } from "../platform/platform.js";

/** A server that has answered this recently needs no health check, in milliseconds. */
const FRESH_MS = 1000;

/** A server has not answered in time. */
export class Silence extends Error {}

/** One address, and what is known of its health. */
export class Server {
  /** When it last answered, unless it has failed since. */
  answeredAt: number | undefined;
  #check: Promise<void> | undefined;

  constructor(
    readonly url: string,
    private readonly network: Network,
    private readonly timeoutMs: number,
  ) {}

  /** Throws unless the server responds. Concurrent calls share one request. */
  async checkAlive(): Promise<void> {
    if (this.answeredAt !== undefined && performance.now() - this.answeredAt < FRESH_MS) return;
    this.#check ??= this.#probe().finally(() => (this.#check = undefined));
    await this.#check;
  }

  async #probe(): Promise<void> {
    const controller = new AbortController();
    const { signal } = controller;
    const cancel = startTimeout(this.timeoutMs, () => controller.abort());
    try {
      // Any status will do, because a proxy may forward only `/v1`.
      await readText(
        await this.network.request({ method: "GET", url: `${this.url}/health/live`, headers: {}, signal }),
      );
      this.answeredAt = performance.now();
    } catch (error) {
      throw signal.aborted ? new Silence(`no answer to a health check within ${this.timeoutMs} ms`) : error;
    } finally {
      cancel();
    }
  }

  /** Returns the JSON of a successful response, or `undefined` if it has none. Throws the error of any other. */
  async decode(action: string, response: HttpResponse): Promise<unknown> {
    const { status } = response;
    const text = await readText(response);
    if (status === 204) return undefined;
    const body = parseJson(text);
    if (status < 300 && body) return body;
    if (body?.code && body.outcome) throw fromProblem(action, body);
    const answer = `HTTP ${status} ${JSON.stringify(text.slice(0, 200))}`;
    // A proxy that has lost its server may have forwarded the request.
    if (status >= 500 || status === 408 || status === 429) throw new Error(answer);
    throw this.#foreign(action, status, answer);
  }

  #foreign(action: string, status: number, answer: string): RestanteError {
    const message = `${action}: ${this.url} answered ${answer}`;
    if (status === 413) return new InvalidArgumentError(message, { code: "too_large" });
    return new RejectedError(`${message}, which is not from Restante; check the address`, { code: "wrong_address" });
  }
}

async function readText(response: HttpResponse): Promise<string> {
  let text = "";
  for await (const chunk of response.body) text += chunk;
  return text;
}

function parseJson(text: string) {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}
