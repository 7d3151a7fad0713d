from typing import Any, Literal

Executed = Literal["no", "perhaps", "yes"]

_OUTCOMES = {
    "no": "was not executed",
    "perhaps": "may or may not have been executed",
    "yes": "was executed",
}


class CallError(Exception):
    """A call or a stream has failed.

    Attributes:
        executed: Whether any attempt was executed. An unanswered read counts as not executed.
        status: The HTTP status of the last attempt, or `None` if it got no response.
        idempotency_key: The key under which the call can be retried, if it had one.
    """

    def __init__(self, detail: str, executed: Executed = "no", status: int | None = None) -> None:
        super().__init__(detail)
        self.detail = detail
        self.executed = executed
        self.status = status
        self.idempotency_key: str | None = None

    def __str__(self) -> str:
        return f"the request {_OUTCOMES[self.executed]}: {self.detail}"


class MethodError(CallError):
    """The method returned `Err`, whose contents are in `error`."""

    def __init__(self, detail: str, error: Any = None) -> None:
        super().__init__(detail, "yes", 424)
        self.error = error


class SessionEnded(CallError):
    """The session was closed or has expired, or its server is gone. Open a new one."""


class FeedError(Exception):
    """A feed can't continue after the cursor. `oldest` is the earliest cursor that it accepts."""

    def __init__(self, kind: Literal["Trimmed", "Diverged"], oldest: Any) -> None:
        super().__init__(kind, oldest)
        self.kind = kind
        self.oldest = oldest

    def __str__(self) -> str:
        return (
            f"the feed cannot continue after this cursor ({self.kind}); it starts at {self.oldest}"
        )
