import { checkInteger, checkName, checkOptions, show, TIMER_MS_MAX } from "./arguments.js";
import { invalid } from "./errors.js";
import type { Platform } from "./platform/platform.js";

/** Certificates and keys in PEM. Only Node supports them; a browser uses its own. */
export interface TlsOptions {
  /** The certificate authority of the servers. Default: the file `RESTANTE_CA`, or else those that Node trusts. */
  ca?: string | Uint8Array | undefined;
  /** A client certificate to authenticate with. Default: the file `RESTANTE_CERT`. */
  cert?: string | Uint8Array | undefined;
  /** The private key of `cert`. Default: the file `RESTANTE_CERT_KEY`. */
  key?: string | Uint8Array | undefined;
}

/** Takes what has no caller to be thrown to, such as a failed job or a lost connection. */
export interface Logger {
  warn(message: string): void;
}

/** Options of `connect`. The environment variables apply only in Node. */
export interface ConnectOptions {
  /**
   * The servers to fail over between, as a list or separated by commas. Each is `host:port`, or a URL such as
   * `https://example.com/restante`. List all of them, or a load balancer, because no others are discovered.
   *
   * Default: `RESTANTE_SERVERS`, or else the three local servers of `restante cluster`.
   */
  servers?: string | readonly string[] | undefined;
  /**
   * An API token or a JWT. For one that expires, give a function. It is called before each request, so it should cache.
   *
   * Default: `RESTANTE_TOKEN`, or the content of the file `RESTANTE_TOKEN_FILE`, unless there is a client certificate.
   * `connect` throws if that file is missing or empty.
   */
  token?: string | (() => string | Promise<string>) | undefined;
  /** The namespace to act in. Default: `RESTANTE_NAMESPACE`, or else that of the user. */
  namespace?: string | undefined;
  /** Whether `host:port` means HTTPS, and with which certificates. Default: `RESTANTE_TLS`. */
  tls?: boolean | TlsOptions | undefined;
  /** Sends the token without TLS even beyond the loopback interface. Default: `RESTANTE_ALLOW_PLAINTEXT`. */
  allowPlaintext?: boolean | undefined;
  /**
   * How long a call is retried before it fails. Workers and iterators reconnect without limit. Default: 10,000, and up
   * to 60,000 while servers that are alive answer slowly.
   */
  timeoutMs?: number | undefined;
  /**
   * How long a server may take to answer a health check before the next is tried as well. The check continues for four
   * times as long, and a server that turns out to be distant gets up to that time. Default: 2,000.
   */
  connectTimeoutMs?: number | undefined;
  /** Default: `console`, whose lines then begin with the time and the level. */
  logger?: Logger | undefined;
}

export interface Settings {
  /** Base URLs without a trailing slash. */
  servers: string[];
  token: ConnectOptions["token"];
  namespace: string | undefined;
  tls: TlsOptions;
  timeoutMs: number;
  /** Whether `timeoutMs` is the default, which grows on a slow cluster. */
  extendsTimeout: boolean;
  connectTimeoutMs: number;
  logger: Logger;
}

const DEFAULT_SERVERS = "127.0.0.1:8080,127.0.0.1:8081,127.0.0.1:8082";
const OPTIONS = ["servers", "token", "namespace", "tls", "allowPlaintext", "timeoutMs", "connectTimeoutMs", "logger"];

export function resolveSettings(options: ConnectOptions, platform: Platform): Settings {
  if (typeof options === "string" || Array.isArray(options)) throw invalid("give addresses as connect({ servers })");
  checkOptions("connect", options, OPTIONS);
  const { timeoutMs = 10_000, connectTimeoutMs = 2000, logger = console } = options;
  checkInteger("timeoutMs", timeoutMs, 1, TIMER_MS_MAX);
  checkInteger("connectTimeoutMs", connectTimeoutMs, 1, TIMER_MS_MAX);
  const namespace = options.namespace ?? (platform.variable("RESTANTE_NAMESPACE") || undefined);
  if (namespace !== undefined) checkName("namespace", namespace);

  const tls = resolveTls(options.tls, platform);
  const token = options.token ?? (tls?.cert ? undefined : tokenFromEnvironment(platform));
  if (token !== undefined && typeof token !== "function") checkToken(token);

  const given = options.servers ?? (platform.variable("RESTANTE_SERVERS") || DEFAULT_SERVERS);
  const addresses = typeof given === "string" ? given.split(",") : given;
  if (!Array.isArray(addresses) || addresses.length === 0) throw invalid("servers must list at least one address");
  const servers = addresses.map((address) => parseAddress(address, tls !== undefined));
  const exposed = servers.find((url) => /^http:\/\/(?!(localhost|127(\.\d+){3}|\[::1\])([:/]|$))/.test(url));
  if (token && exposed && !(options.allowPlaintext ?? flag(platform, "RESTANTE_ALLOW_PLAINTEXT"))) {
    const advice = "tls or allowPlaintext, or the variable RESTANTE_CA, RESTANTE_TLS or RESTANTE_ALLOW_PLAINTEXT";
    throw invalid(`the token would be sent to ${exposed} without TLS; set ${advice}`);
  }
  const extendsTimeout = options.timeoutMs === undefined;
  return { servers, token, namespace, tls: tls ?? {}, timeoutMs, extendsTimeout, connectTimeoutMs, logger };
}

/** Returns the token without the newline that a file usually ends in. */
export function checkToken(token: unknown): string {
  if (typeof token === "string" && /^[!-~]+$/.test(token.trim())) return token.trim();
  throw invalid(
    "the token must be a non-empty string of ASCII characters without spaces; check the option token, RESTANTE_TOKEN or RESTANTE_TOKEN_FILE",
  );
}

function tokenFromEnvironment(platform: Platform): ConnectOptions["token"] {
  const token = platform.variable("RESTANTE_TOKEN");
  if (token === "") throw invalid("RESTANTE_TOKEN is empty; set it to a token, or unset it");
  if (token || !platform.variable("RESTANTE_TOKEN_FILE")) return token;
  const read = () => {
    const content = platform.file("RESTANTE_TOKEN_FILE");
    if (content?.trim()) return checkToken(content);
    const path = platform.variable("RESTANTE_TOKEN_FILE");
    throw invalid(`the file that RESTANTE_TOKEN_FILE names is empty; write a token to ${path}`);
  };
  // Only now is a missing file a mistake. Later, it may be in the middle of a rotation.
  read();
  return read;
}

function resolveTls(given: ConnectOptions["tls"], platform: Platform): TlsOptions | undefined {
  if (given === false) return undefined;
  const own = given === true || given === undefined ? {} : given;
  checkOptions("tls", own, ["ca", "cert", "key"]);
  const ca = own.ca ?? platform.file("RESTANTE_CA");
  const cert = own.cert ?? platform.file("RESTANTE_CERT");
  const key = own.key ?? platform.file("RESTANTE_CERT_KEY");
  if (!cert !== !key)
    throw invalid("a client certificate needs both tls.cert and tls.key, or RESTANTE_CERT and RESTANTE_CERT_KEY");
  for (const [name, pem] of Object.entries({ ca, cert, key })) {
    if (typeof pem === "string" && !pem.includes("-----BEGIN")) {
      throw invalid(`tls.${name} is not in PEM; give the content of the file, not its path`);
    }
  }
  return given || ca || cert || flag(platform, "RESTANTE_TLS") ? { ca, cert, key } : undefined;
}

function flag(platform: Platform, name: string): boolean {
  return !/^(|0|false|no|off)$/i.test(platform.variable(name) ?? "");
}

function parseAddress(address: string, tls: boolean): string {
  const wrong = (why: string) => invalid(`the server address ${show(address)} ${why}`);
  const expected = "is not valid; use host:port, or a URL such as https://example.com/restante";
  if (typeof address !== "string") throw wrong(expected);
  const text = address.trim();
  if (text.includes("@")) throw invalid("a server address must not contain credentials; use the option token");
  const isUrl = /^https?:\/\//i.test(text);
  if (!isUrl && !/^[^/]+:\d+(\/|$)/.test(text)) throw wrong(expected);
  let url: URL;
  try {
    url = new URL(isUrl ? text : `${tls ? "https" : "http"}://${text}`);
  } catch {
    throw wrong(expected);
  }
  if (url.search || url.hash) throw wrong("must not have a query or a fragment");
  if (tls && url.protocol === "http:") throw wrong("does not use TLS, which the options ask for; use https://");
  return url.origin + url.pathname.replace(/\/+$/, "");
}
