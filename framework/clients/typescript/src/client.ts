/// <reference lib="esnext.disposable" preserve="true" />

import { CallError, FeedError, MethodError, SessionEnded } from "./errors.js";
import { decode, encode } from "./json.js";
import { Deadline, Servers, sleep } from "./servers.js";
import type {
  CallOptions,
  ClientOptions,
  Entry,
  ErrorOf,
  FeedName,
  MethodName,
  Notice,
  ReadName,
  Rest,
  Result,
  WatchOptions,
  WholeReply,
  WholeRequest,
  Widen,
} from "./types.js";

// A cluster remembers an idempotency key for at least 120 s. The rest is for the last attempt to
// get from here into the log.
const TIMEOUT_MAX_MS = 90_000;

/** What the service's OpenAPI description says about retries. */
interface Facts {
  hasKeys: boolean;
  reads: Set<string>;
}

type Abortable = { signal?: AbortSignal };
type SessionOptions = Abortable & { expiryMs?: number };

/** The requests that work both inside and outside a session. */
abstract class Caller<Paths, Big> {
  protected abstract readonly servers: Servers;
  protected abstract readonly useBigInts: boolean;
  protected abstract facts(deadline: Deadline, signal?: AbortSignal): Promise<Facts>;

  /**
   * Calls a method. A write is executed at most once.
   *
   * @throws {MethodError} if the method returns `Err`.
   * @throws {CallError} if there is no result. Its `executed` says whether the call took effect.
   */
  call<Name extends MethodName<Paths>>(
    name: Name,
    ...rest: Rest<Paths, Name, CallOptions>
  ): Promise<Widen<Result<Paths, Name>, Big>>;
  call(name: string, ...[body, options]: [unknown?, CallOptions?]): Promise<unknown> {
    return this.#call(name, body, options);
  }

  /** Like `call`, for a service without methods, such as the bundled ones. */
  request(body: WholeRequest<Paths>, options?: CallOptions): Promise<Widen<WholeReply<Paths>, Big>>;
  request(body: unknown, options?: CallOptions): Promise<unknown> {
    return this.#call("", body, options);
  }

  /** Whether `error` is an `Err` of the method `name`. */
  isError<Name extends MethodName<Paths>>(
    error: unknown,
    name: Name,
  ): error is MethodError<Widen<ErrorOf<Paths, Name>, Big>> {
    return error instanceof MethodError && error.method === name;
  }

  /**
   * Yields a read's current result, and then the latest one whenever it changes.
   *
   * @throws {MethodError} if the method returns `Err`, unless you pass `onError`.
   * @throws {CallError} if the read is refused, or no server could resume it within the timeout.
   */
  watch<Name extends ReadName<Paths>>(
    name: Name,
    ...rest: Rest<Paths, Name, WatchOptions<MethodError<Widen<ErrorOf<Paths, Name>, Big>>>>
  ): AsyncGenerator<Widen<Result<Paths, Name>, Big>, void>;
  watch(name: string, ...[body, options]: [unknown?, WatchOptions<never>?]): unknown {
    return this.#watch(name, body, options as WatchOptions | undefined);
  }

  /** Like `watch`, for a service without methods. */
  watchRequest(
    body: WholeRequest<Paths>,
    options?: Abortable,
  ): AsyncGenerator<Widen<WholeReply<Paths>, Big>, void>;
  watchRequest(body: unknown, options?: Abortable): unknown {
    return this.#watch("", body, options);
  }

  /**
   * Yields each entry of a feed after the cursor among the arguments, once and in order.
   *
   * @throws {FeedError} if the entries after the cursor were trimmed, or lost in a restore.
   */
  follow<Name extends FeedName<Paths>>(
    name: Name,
    ...rest: Rest<Paths, Name, Abortable>
  ): AsyncGenerator<Widen<Entry<Result<Paths, Name>>, Big>, void>;
  async *follow(name: string, ...[body, options]: [unknown?, Abortable?]): AsyncGenerator {
    for await (const page of this.#watch(name, body, options)) {
      yield* (page as { Events: { entries: unknown[] } }).Events.entries;
    }
  }

  protected decode(text: string): unknown {
    try {
      return decode(text, this.useBigInts);
    } catch (cause) {
      const detail = `cannot decode the reply: ${(cause as Error).message}`;
      throw new CallError({ detail, executed: "yes", cause });
    }
  }

  async #call(name: string, body: unknown, options: CallOptions = {}): Promise<unknown> {
    const { signal, idempotencyKey } = options;
    const request = { verb: "POST", path: pathOf("/call", name), body: encode(body), signal };
    const deadline = new Deadline(this.servers.settings.timeoutMs);
    const { hasKeys, reads } = await this.facts(deadline, signal);
    const isWrite = !reads.has(name);
    const key = idempotencyKey ?? (hasKeys && isWrite ? randomKey() : undefined);

    const reply = await this.servers.send({ ...request, isWrite, key, hasKeys }, deadline);
    const result = this.decode(reply.text);
    if (reply.response.ok) return result;
    const { detail, error } = result as { detail: string; error: unknown };
    throw new MethodError(name, detail, error);
  }

  async *#watch(name: string, body: unknown, { signal, onError }: WatchOptions = {}) {
    const request = { verb: "POST", path: pathOf("/watch", name), body: encode(body), signal };
    for await (const { event, data, id } of this.servers.stream(request)) {
      if (event === "message") yield this.decode(data);
      if (event !== "failed") continue;

      // Only a feed's failures have no id, and it can't continue after them.
      const contents = this.decode(data);
      for (const kind of ["Trimmed", "Diverged"] as const) {
        const oldest = Object(contents)[kind]?.oldest;
        if (oldest && !id) throw new FeedError(kind, oldest);
      }
      const detail = `\`${name}\` returned the error ${data.slice(0, 200)}`;
      const error = new MethodError(name, detail, contents);
      if (!onError || !id) throw error;
      onError(error);
    }
  }
}

/**
 * A service's client. It connects on first use, and needs no closing.
 *
 * `Paths` is the generated `paths`, and `Event` is `components["schemas"]["Event"]`.
 */
export class Client<Paths, Event = unknown, Big extends bigint = never> extends Caller<Paths, Big> {
  protected readonly servers: Servers;
  protected useBigInts = false;
  readonly #options: ClientOptions;
  #facts: Facts | undefined;

  /** @param servers The URLs of the service's `http` processes, in order of preference. */
  constructor(servers: string | readonly string[], options: ClientOptions = {}) {
    super();
    const { token, timeoutMs = 30_000, attemptTimeoutMs = 12_000 } = options;
    const urls = [servers].flat().map((url) => url.replace(/\/+$/, ""));
    if (urls.length === 0 || !urls.every((url) => /^https?:\/\//.test(url) && URL.canParse(url))) {
      throw new TypeError(
        `servers is ${encode(servers)}; expected URLs like http://localhost:8080`,
      );
    }
    if (!(timeoutMs > 0 && timeoutMs <= TIMEOUT_MAX_MS)) {
      throw new RangeError(
        `timeoutMs is ${timeoutMs}; it must be above 0 and at most ${TIMEOUT_MAX_MS}, because a ` +
          "later retry could be executed again",
      );
    }
    // A timer beyond 32 bits fires immediately.
    if (!(attemptTimeoutMs > 0 && attemptTimeoutMs < 2 ** 31)) {
      throw new RangeError(`attemptTimeoutMs is ${attemptTimeoutMs}; it must be from 1 to 2^31`);
    }
    this.servers = new Servers({ urls, token, timeoutMs, attemptTimeoutMs });
    this.#options = options;
  }

  /** Returns a client that gives you a `bigint` for an integer beyond 2^53, instead of an error. */
  withBigInts(): Client<Paths, Event, bigint> {
    const client = new Client<Paths, Event, bigint>(this.servers.settings.urls, this.#options);
    client.useBigInts = true;
    return client;
  }

  /** Opens a session, which ends `expiryMs` (1,000 to 120,000) after its last keep-alive. */
  async session(options: SessionOptions = {}): Promise<Session<Paths, Event, Big>> {
    const { expiryMs = 10_000, signal } = options;
    const deadline = new Deadline(this.servers.settings.timeoutMs);
    const facts = await this.facts(deadline, signal);
    // This is safe to repeat, because a session that nobody uses expires.
    const body = encode({ expiry: expiryMs / 1000 });
    const reply = await this.servers.send(
      { verb: "POST", path: "/sessions", body, signal },
      deadline,
    );
    const url = `${reply.url}/sessions/${JSON.parse(reply.text).session}`;
    const valid = new Deadline(expiryMs - reply.elapsedMs);
    return new Session(this.servers, url, facts, this.useBigInts, expiryMs, valid);
  }

  /**
   * Opens a session, calls `subscribe` with it, and yields `opened` and then its events. Starts
   * over whenever the session ends. Events before `opened` are lost, so reload your state then.
   */
  async *listen(
    subscribe: (session: Session<Paths, Event, Big>) => Promise<unknown>,
    { expiryMs = 10_000, signal }: SessionOptions = {},
  ): AsyncGenerator<Notice<Widen<Event, Big>> | { type: "opened" }, void> {
    for (;;) {
      let session;
      try {
        session = await this.session({ expiryMs, signal });
        await subscribe(session);
        yield { type: "opened" };
        yield* session.events({ signal });
      } catch (error) {
        if (!signal?.aborted && !(error instanceof SessionEnded)) throw error;
      } finally {
        await session?.close();
      }
      // Sessions that end immediately must not use up the server's limit.
      await sleep(expiryMs / 10, signal);
      if (signal?.aborted) return;
    }
  }

  protected async facts(deadline: Deadline, signal?: AbortSignal): Promise<Facts> {
    if (this.#facts) return this.#facts;
    const reply = await this.servers.send({ verb: "GET", path: "/openapi.json", signal }, deadline);
    try {
      const { paths } = JSON.parse(reply.text);
      const parameters: { name: string }[] = paths["/call"].post.parameters;
      const takesKeys = parameters.some(({ name }) => name === "Idempotency-Key");
      const watches = Object.keys(paths).filter((path) => path.startsWith("/watch/"));
      const reads = new Set(watches.map((path) => path.slice("/watch/".length)));
      this.#facts = { hasKeys: takesKeys && this.#options.idempotencyKeys !== false, reads };
      return this.#facts;
    } catch (cause) {
      const detail = `${reply.url}/openapi.json does not describe a HovercRaft service`;
      throw new CallError({ detail, cause });
    }
  }
}

/**
 * An identity that can hold locks and receive events. It's kept alive until you close it.
 *
 * It lives in one `http` process, so it can't fail over. Once it has ended, its methods throw
 * `SessionEnded`.
 */
export class Session<Paths, Event = unknown, Big = never> extends Caller<Paths, Big> {
  protected readonly servers: Servers;
  protected readonly useBigInts: boolean;
  readonly #control: Servers;
  readonly #facts: Facts;
  readonly #ended = new AbortController();
  #valid: Deadline;
  #isClosed = false;
  #lastEventId = "";

  /** Use `Client.session`. */
  constructor(
    parent: Servers,
    url: string,
    facts: Facts,
    useBigInts: boolean,
    expiryMs: number,
    valid: Deadline,
  ) {
    super();
    const settings = { ...parent.settings, urls: [url] };
    this.servers = new Servers({ ...settings, ended: this.signal });
    // A keep-alive that hangs must leave time for another.
    this.#control = new Servers({ ...settings, attemptTimeoutMs: expiryMs / 3 });
    this.useBigInts = useBigInts;
    this.#facts = facts;
    this.#valid = valid;
    this.#keepAlive(expiryMs).catch((error) => this.#ended.abort(error));
  }

  /** Aborts when the session ends. A timer can be late, so `isAlive` is more exact. */
  get signal(): AbortSignal {
    return this.#ended.signal;
  }

  /** Whether the last confirmed keep-alive still covers this moment. */
  get isAlive(): boolean {
    if (this.#valid.left() <= 0) this.#ended.abort();
    return !this.signal.aborted;
  }

  /**
   * Yields the events that the service sends to this session, until you close it or `signal`
   * aborts. A second call continues where the first one stopped.
   */
  async *events({ signal }: Abortable = {}): AsyncGenerator<Notice<Widen<Event, Big>>, void> {
    const request = { verb: "GET", path: "/events", lastEventId: this.#lastEventId, signal };
    try {
      for await (const { event, data, id } of this.servers.stream(request)) {
        this.#lastEventId = id ?? this.#lastEventId;
        if (event === "message")
          yield { type: "event", event: this.decode(data) as Widen<Event, Big> };
        if (event === "missed") yield { type: "missed", count: Number(data) };
        if (event === "unreadable") yield { type: "unreadable", reason: data };
        if (event === "end") throw new CallError({ detail: JSON.parse(data).detail });
      }
    } catch (error) {
      if (!(error instanceof SessionEnded)) throw error;
      this.#ended.abort(error);
      if (!this.#isClosed) throw error;
    }
  }

  /** Ends the session, which releases its locks. If that fails, it's left to expire. */
  async close(): Promise<void> {
    const wasAlive = this.isAlive;
    this.#isClosed = true;
    this.#ended.abort();
    if (!wasAlive) return;
    const deadline = new Deadline(Math.min(this.#valid.left(), 5000));
    await this.#control.send({ verb: "DELETE", path: "" }, deadline).catch(() => {});
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  protected async facts(): Promise<Facts> {
    return this.#facts;
  }

  async #keepAlive(expiryMs: number): Promise<void> {
    const request = { verb: "POST", path: "/keep-alive", signal: this.signal };
    for (;;) {
      await sleep(this.#valid.left() - expiryMs * 0.75, this.signal);
      // This throws once the session has ended.
      const { elapsedMs } = await this.#control.send(request, this.#valid);
      // The guarantee counts from when the keep-alive was sent.
      this.#valid = new Deadline(expiryMs - elapsedMs);
    }
  }
}

function pathOf(prefix: string, name: string): string {
  return name ? `${prefix}/${name}` : prefix;
}

/** `crypto.randomUUID` is missing on pages without TLS. */
function randomKey(): string {
  return crypto.getRandomValues(new BigUint64Array(2)).join("-");
}
