export type Executed = "no" | "perhaps" | "yes";

const OUTCOMES = {
  no: "was not executed",
  perhaps: "may or may not have been executed",
  yes: "was executed",
};

export interface Failure {
  detail: string;
  executed?: Executed;
  status?: number;
  idempotencyKey?: string;
  cause?: unknown;
}

/** A call or a stream has failed. */
export class CallError extends Error {
  override name = "CallError";
  readonly detail: string;
  /** Whether any attempt was executed. An unanswered read counts as not executed. */
  readonly executed: Executed;
  /** The HTTP status of the last attempt, if it got a response. */
  readonly status: number | undefined;
  /** The key under which the call can be retried, if it had one. */
  readonly idempotencyKey: string | undefined;

  constructor({ detail, executed = "no", status, idempotencyKey, cause }: Failure) {
    super(`the request ${OUTCOMES[executed]}: ${detail}`, cause === undefined ? {} : { cause });
    this.detail = detail;
    this.executed = executed;
    this.status = status;
    this.idempotencyKey = idempotencyKey;
  }
}

/** The method returned `Err`, whose contents are in `error`. `isError` gives them their type. */
export class MethodError<Contents = unknown> extends CallError {
  override name = "MethodError";
  readonly method: string;
  readonly error: Contents;

  constructor(method: string, detail: string, error: Contents) {
    super({ detail, executed: "yes", status: 424 });
    this.method = method;
    this.error = error;
  }
}

/** The session was closed or has expired, or its server is gone. Open a new one. */
export class SessionEnded extends CallError {
  override name = "SessionEnded";
}

/** A feed can't continue after the cursor. */
export class FeedError extends Error {
  override name = "FeedError";
  readonly kind: "Trimmed" | "Diverged";
  /** The earliest cursor that the feed accepts. */
  readonly oldest: { number: number; hash: number };

  constructor(kind: FeedError["kind"], oldest: FeedError["oldest"]) {
    super(`the feed cannot continue after this cursor (${kind}); it starts at ${oldest.number}`);
    this.kind = kind;
    this.oldest = oldest;
  }
}
