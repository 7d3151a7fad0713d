// Retries and failover, for calls and for streams.

import { createParser, type EventSourceMessage } from "eventsource-parser";
import { CallError, type Executed, type Failure, SessionEnded } from "./errors.js";

const CERTAINTY: Executed[] = ["no", "perhaps", "yes"];

/** Uses two clocks, because one stops while the machine sleeps and the other can be set back. */
export class Deadline {
  readonly #monotonic: number;
  readonly #wall: number;

  constructor(ms: number) {
    this.#monotonic = performance.now() + ms;
    this.#wall = Date.now() + ms;
  }

  left(): number {
    return Math.min(this.#monotonic - performance.now(), this.#wall - Date.now());
  }
}

export interface Settings {
  urls: readonly string[];
  token?: string;
  timeoutMs: number;
  attemptTimeoutMs: number;
  /** Aborts when the session at `urls` ends. */
  ended?: AbortSignal;
}

export interface Request {
  verb: string;
  path: string;
  body?: string;
  /** Whether executing it twice could do harm. */
  isWrite?: boolean;
  key?: string;
  /** Whether the key prevents a second execution. */
  hasKeys?: boolean;
  /** Set for a stream, and empty if it doesn't resume. */
  lastEventId?: string;
  signal?: AbortSignal;
}

interface Reply {
  url: string;
  response: Response;
  /** Empty for a stream that has opened. */
  text: string;
  /** How long the successful attempt took. */
  elapsedMs: number;
  connection: AbortController;
}

type Setback = Failure & { executed: Executed; isTransient?: boolean; hasEnded?: boolean };

/** Front ends that can stand in for each other. Requests stay with one until it fails. */
export class Servers {
  readonly settings: Settings;
  #current = 0;

  constructor(settings: Settings) {
    this.settings = settings;
  }

  /** Retries a request while that is safe, until it gets a success or a method's error. */
  async send(request: Request, deadline = new Deadline(this.settings.timeoutMs)): Promise<Reply> {
    const { urls, ended, timeoutMs } = this.settings;
    const signal = anyOf(request.signal, ended);
    const first = this.#current;
    let failure: Setback = { detail: `no server answered within ${timeoutMs} ms`, executed: "no" };
    let lostReplies = 0;

    for (let attempt = 0; !signal.aborted && deadline.left() > 0; attempt++) {
      const number = (first + attempt) % urls.length;
      const outcome = await this.#attempt(urls[number]!, request, deadline, signal);
      if ("response" in outcome) {
        this.#current = number;
        return outcome;
      }

      if (!request.isWrite && outcome.executed === "perhaps") outcome.executed = "no";
      // A later "no" says nothing about an earlier attempt.
      if (CERTAINTY.indexOf(failure.executed) > CERTAINTY.indexOf(outcome.executed)) {
        outcome.executed = failure.executed;
      }
      failure = outcome;
      if (!failure.isTransient || signal.aborted) break;

      this.#current = (number + 1) % urls.length;
      if (request.isWrite && failure.executed !== "no" && !request.hasKeys) break;
      // Another try may get the stored reply, but a server that can't decode it never will.
      if (failure.executed === "yes" && failure.status === 502 && ++lostReplies > urls.length)
        break;
      const rounds = (attempt + 1) / urls.length;
      if (Number.isInteger(rounds)) {
        // A 503 asks for a pause of one second.
        const pause = failure.status === 503 ? 1000 + 500 * Math.random() : backoff(rounds);
        const left = deadline.left();
        await sleep(Math.min(pause, left), signal);
        // A timer can fire early, and an attempt without time would turn "no" into "perhaps".
        if (pause >= left) break;
      }
    }

    failure.idempotencyKey = request.key;
    if (request.signal?.aborted) {
      throw new CallError({ ...failure, detail: "it was aborted", cause: request.signal.reason });
    }
    if (ended?.aborted) {
      throw new SessionEnded({ ...failure, detail: "the session has ended; open a new one" });
    }
    throw failure.hasEnded ? new SessionEnded(failure) : new CallError(failure);
  }

  /** Yields a stream's events, and resumes it whenever it ends, breaks or stalls. */
  async *stream(request: Request): AsyncGenerator<EventSourceMessage, void> {
    const { urls, ended } = this.settings;
    let lastEventId = request.lastEventId ?? "";
    for (let fruitless = 0; ; fruitless++) {
      let reply;
      try {
        reply = await this.send({ ...request, lastEventId });
      } catch (error) {
        if (request.signal?.aborted) return;
        throw error;
      }

      for await (const event of this.#read(reply)) {
        if (request.signal?.aborted) return;
        if (event.id) [lastEventId, fruitless] = [event.id, 0];
        // If the cause persists, the next request fails with it.
        if (event.event === "end" && JSON.parse(event.data).reason !== "replaced") break;
        yield event;
      }
      if (request.signal?.aborted) return;
      this.#current = (urls.indexOf(reply.url) + 1) % urls.length;
      await sleep(backoff(fruitless), anyOf(request.signal, ended));
    }
  }

  /** Yields the events of one connection. */
  async *#read({ response, connection }: Reply): AsyncGenerator<EventSourceMessage, void> {
    const events: EventSourceMessage[] = [];
    const parser = createParser({ onEvent: (event) => events.push(event) });
    try {
      if (!response.headers.get("Content-Type")?.startsWith("text/event-stream")) {
        throw new CallError({ detail: "the response is not a stream", status: response.status });
      }
      const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
      for (;;) {
        // This doesn't run while the consumer is busy, because that isn't the server's silence.
        const stall = setTimeout(() => connection.abort(), this.settings.attemptTimeoutMs);
        const chunk = await reader.read().catch(() => undefined);
        clearTimeout(stall);
        if (!chunk || chunk.done) return;
        parser.feed(chunk.value);
        yield* events.splice(0);
      }
    } finally {
      connection.abort();
    }
  }

  async #attempt(
    url: string,
    request: Request,
    deadline: Deadline,
    signal: AbortSignal,
  ): Promise<Reply | Setback> {
    const { token, attemptTimeoutMs } = this.settings;
    const headers = new Headers({ "Content-Type": "application/json" });
    if (token) headers.set("Authorization", `Bearer ${token}`);
    // The server removes one pair of quotes.
    if (request.key !== undefined) headers.set("Idempotency-Key", `"${request.key}"`);
    if (request.lastEventId) headers.set("Last-Event-ID", request.lastEventId);

    // A session's URL contains its secret.
    const server = new URL(url).host;
    const connection = new AbortController();
    const limit = Math.min(attemptTimeoutMs, deadline.left());
    const timer = setTimeout(() => connection.abort(new Error("timed out")), limit);
    const started = performance.now();
    let response, text;
    try {
      response = await fetch(url + request.path, {
        method: request.verb,
        body: request.body,
        headers,
        redirect: "manual",
        signal: anyOf(signal, connection.signal),
      });
      text = response.ok && request.lastEventId !== undefined ? "" : await response.text();
    } catch (error) {
      const cause = (error as Error | undefined)?.cause ?? error;
      const detail = `no response from ${server}: ${String(cause)}`;
      return { detail, cause, executed: isUnsent(cause) ? "no" : "perhaps", isTransient: true };
    } finally {
      clearTimeout(timer);
    }

    const { status } = response;
    const problem = response.ok ? undefined : parseProblem(text);
    if (response.ok || (problem && status === 424)) {
      return { url, response, text, elapsedMs: performance.now() - started, connection };
    }
    const isTransient = [429, 502, 503, 504].includes(status);
    if (problem) {
      const hasEnded = status === 410 || problem.title === "no such session";
      return { detail: problem.detail, executed: problem.executed, status, isTransient, hasEnded };
    }
    // This comes from a proxy, which may have forwarded the request unless it refused it.
    return {
      detail: `${server} answered ${status}: ${text.slice(0, 200)}`,
      executed: status >= 400 && status < 500 ? "no" : "perhaps",
      status,
      isTransient: isTransient || status >= 500,
    };
  }
}

function parseProblem(text: string): { title: string; detail: string; executed: Executed } | void {
  try {
    const problem = JSON.parse(text);
    if (CERTAINTY.includes(problem.executed)) return problem;
  } catch {
    // It isn't JSON, so it isn't ours.
  }
}

/** Whether Node.js failed before it had a connection. Browsers don't reveal that. */
function isUnsent(cause: unknown): boolean {
  if (cause instanceof AggregateError) return cause.errors.every(isUnsent);
  const { syscall, code } = Object(cause);
  return syscall === "connect" || syscall === "getaddrinfo" || code === "UND_ERR_CONNECT_TIMEOUT";
}

function backoff(failures: number): number {
  return (Math.min(1000, 50 * 2 ** failures) * (1 + Math.random())) / 2;
}

function anyOf(...signals: (AbortSignal | undefined)[]): AbortSignal {
  return AbortSignal.any(signals.filter((signal) => signal !== undefined));
}

/** Returns early if `signal` aborts. */
export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const wake = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", wake);
      resolve();
    };
    const timer = setTimeout(wake, signal?.aborted ? 0 : Math.max(0, ms));
    signal?.addEventListener("abort", wake);
  });
}
