import { type CallOptions, checkOptions, instant, segment } from "./arguments.js";
import type { Transport } from "./transport/transport.js";
import { type Camel, camel, type Wire } from "./wire.js";

export type Identity = Camel<Wire["Identity"]>;
export type TokenInfo = Camel<Wire["Token"]>;
/** A new API token. Its secret, `token`, cannot be read again. */
export type NewToken = Camel<Wire["CreatedToken"]>;

export interface TokenOptions extends CallOptions {
  /** Default: the caller. */
  user?: string | undefined;
  description?: string | undefined;
  /** Default: never. */
  expiresAt?: Date | undefined;
}

/** The caller's identity, and API tokens. */
export class Access {
  readonly #transport: Transport;

  /** @internal */
  constructor(transport: Transport) {
    this.#transport = transport;
  }

  /** Returns the caller's user, namespace and permissions. It also shows that the addresses and the token work. */
  async identity({ signal }: CallOptions = {}): Promise<Identity> {
    const request = { action: "reading the identity", method: "GET", path: "/auth/identity", signal } as const;
    return camel(await this.#transport.request<Wire["Identity"]>(request));
  }

  async createToken(options: TokenOptions = {}): Promise<NewToken> {
    checkOptions("createToken", options, ["user", "description", "expiresAt", "signal"]);
    const { user, description, expiresAt, signal } = options;
    const body = { user, description, expires_at: instant("expiresAt", expiresAt) };
    const request = { action: "creating a token", method: "POST", path: "/tokens", effect: "once" } as const;
    return camel(await this.#transport.request<Wire["CreatedToken"]>({ ...request, body, signal }));
  }

  /** Lists the tokens of one user, or all that the caller may see. */
  async tokens({ user, signal }: { user?: string | undefined } & CallOptions = {}): Promise<TokenInfo[]> {
    const request = { action: "listing tokens", method: "GET", path: "/tokens", signal } as const;
    const tokens: TokenInfo[] = [];
    let after: string | undefined;
    do {
      const page = await this.#transport.request<Wire["Tokens"]>({ ...request, query: { user, after } });
      tokens.push(...camel(page.tokens));
      after = page.next ?? undefined;
    } while (after !== undefined);
    return tokens;
  }

  /** Revokes a token by its `id`. Its connections end within a second. */
  async revokeToken(id: string, { signal }: CallOptions = {}): Promise<void> {
    const path = `/tokens/${segment("token", id)}`;
    await this.#transport.request({ action: `revoking token ${id}`, method: "DELETE", path, signal });
  }
}
