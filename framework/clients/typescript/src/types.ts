// Options, and the types of a service's methods, derived from the generated `paths`.

export interface ClientOptions {
  /** The bearer token, if the servers require one. */
  token?: string;
  /**
   * For how long a call is retried, or a stream tries to resume: 30,000 by default. At most 90,000,
   * so that the last retry arrives while the cluster still knows the idempotency key.
   */
  timeoutMs?: number;
  /**
   * After how much silence to try the next server: 12,000 by default. Keep it above the 5 s between
   * the comments of an idle stream.
   */
  attemptTimeoutMs?: number;
  /** Pass `false` behind a router, where keys don't prevent a second execution. */
  idempotencyKeys?: boolean;
}

export interface CallOptions {
  /** Replaces the random key that a write gets. */
  idempotencyKey?: string;
  /** Abandons the call, with a `CallError` that says whether it may have been executed. */
  signal?: AbortSignal;
}

export interface WatchOptions<Failed = unknown> {
  /** Ends the iteration. */
  signal?: AbortSignal;
  /** Receives the method's `Err`, which then doesn't end the watch. */
  onError?: (error: Failed) => void;
}

export type Notice<Event> =
  | { type: "event"; event: Event }
  /** This many events were dropped, because they weren't read in time. */
  | { type: "missed"; count: number }
  /** The server can't decode an event, which is usually from a newer version. */
  | { type: "unreadable"; reason: string };

/** `T`, with `Extra` allowed wherever it has a number. */
export type Widen<T, Extra> = [Extra] extends [never] ? T : WidenEach<T, Extra>;
type WidenEach<T, Extra> = T extends number
  ? T | Extra
  : T extends object
    ? { [Key in keyof T]: WidenEach<T[Key], Extra> }
    : T;

type NamesAfter<Prefix extends string, Path> = Path extends `${Prefix}${infer Name}` ? Name : never;
export type MethodName<Paths> = NamesAfter<"/call/", keyof Paths> & string;
export type ReadName<Paths> = NamesAfter<"/watch/", keyof Paths> & string;

type Content<T> = T extends { content: infer Media } ? Media[keyof Media] : never;
type Response<Paths, Path extends string, Status extends number> =
  Paths extends Record<Path, { post: { responses: Record<Status, infer T> } }> ? Content<T> : never;
type Body<T> = Widen<Content<T>, bigint>;

/** The parameters that follow a method's name. Its arguments are optional if they all are. */
export type Rest<Paths, Name extends string, Options> =
  Paths extends Record<`/call/${Name}`, { post: infer Operation }>
    ? Operation extends { requestBody: infer T }
      ? [body: Body<T>, options?: Options]
      : Operation extends { requestBody?: infer T }
        ? [body?: Body<T>, options?: Options]
        : never
    : never;

export type Result<Paths, Name extends string> = Response<Paths, `/call/${Name}`, 200>;
export type ErrorOf<Paths, Name extends string> =
  Response<Paths, `/call/${Name}`, 424> extends infer Problem
    ? Problem extends { error: infer T }
      ? T
      : never
    : never;

export type WholeRequest<Paths> =
  Paths extends Record<"/call", { post: { requestBody: infer T } }> ? Body<T> : never;
export type WholeReply<Paths> = Response<Paths, "/call", 200>;

export type Entry<Page> = Page extends { Events: { entries: (infer T)[] } } ? T : never;
export type FeedName<Paths> = {
  [Name in ReadName<Paths>]: [Entry<Result<Paths, Name>>] extends [never] ? never : Name;
}[ReadName<Paths>];
