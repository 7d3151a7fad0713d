"""Retries and failover, for calls and for streams."""

import itertools
import random
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, suppress
from typing import NamedTuple

import httpx
from httpx_sse import EventSource, SSEError

from ._errors import CallError, Executed, SessionEnded

_CERTAINTY: list[Executed] = ["no", "perhaps", "yes"]
# These occur before any byte of the request is sent.
_UNSENT = (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout, httpx.LocalProtocolError)


class Deadline:
    """Uses two clocks, because one stops while the machine sleeps and the other can be set back."""

    def __init__(self, seconds: float) -> None:
        self._monotonic = time.monotonic() + seconds
        self._wall = time.time() + seconds

    def left(self) -> float:
        return min(self._monotonic - time.monotonic(), self._wall - time.time())


class Request(NamedTuple):
    verb: str
    path: str
    body: bytes = b""
    # Whether executing it twice could do harm.
    is_write: bool = False
    key: str | None = None
    # Set for a stream, and empty if it doesn't resume.
    last_event_id: str | None = None


class Event(NamedTuple):
    name: str
    data: str
    id: str | None


class Servers:
    """Front ends that can stand in for each other. Requests stay with one until it fails."""

    def __init__(
        self,
        http: httpx.Client,
        urls: Sequence[str],
        timeout: float,
        attempt_timeout: float,
        lifetime: Callable[[], float] = lambda: float("inf"),
    ) -> None:
        """`lifetime` returns the seconds that are left of the session at `urls`."""
        self.http = http
        self.timeout = timeout
        self.attempt_timeout = attempt_timeout
        self._urls = urls
        self._lifetime = lifetime
        self._current = 0

    def send(
        self, request: Request, deadline: Deadline | None = None, *, has_keys: bool = False
    ) -> httpx.Response:
        """Retries a request while that is safe, until it gets a success or a method's error."""
        return self._send(request, deadline or Deadline(self.timeout), has_keys)[1]

    def stream(self, request: Request) -> Generator[Event, None, None]:
        """Yields a stream's events, and resumes it whenever it ends, breaks or stalls."""
        fruitless = 0
        while True:
            number, response = self._send(request, Deadline(self.timeout), False)
            with closing(response), suppress(httpx.RequestError):
                try:
                    for sse in EventSource(response).iter_sse():
                        # The parser reports comments as empty events, and repeats the last id.
                        if not sse.data:
                            continue
                        event_id = sse.id if sse.id not in ("", request.last_event_id) else None
                        if event_id:
                            request, fruitless = request._replace(last_event_id=event_id), 0
                        # If the cause persists, the next request fails with it.
                        if sse.event == "end" and sse.json()["reason"] != "replaced":
                            break
                        yield Event(sse.event, sse.data, event_id)
                except SSEError as error:
                    raise CallError(str(error), status=response.status_code) from error
            self._current = (number + 1) % len(self._urls)
            time.sleep(_backoff(fruitless))
            fruitless += 1

    def _send(
        self, request: Request, deadline: Deadline, has_keys: bool
    ) -> tuple[int, httpx.Response]:
        error = CallError(f"no server answered within {self.timeout} s")
        first, lost_replies = self._current, 0
        for attempt in itertools.count():
            if self._lifetime() <= 0:
                error = SessionEnded("the session has ended; open a new one", error.executed)
                break
            if (left := deadline.left()) <= 0:
                break

            number = (first + attempt) % len(self._urls)
            outcome = self._attempt(self._urls[number], request, min(left, self._lifetime()))
            if isinstance(outcome, httpx.Response):
                self._current = number
                return number, outcome

            failure, is_transient = outcome
            if not request.is_write and failure.executed == "perhaps":
                failure.executed = "no"
            # A later "no" says nothing about an earlier attempt.
            failure.executed = max(error.executed, failure.executed, key=_CERTAINTY.index)
            error = failure
            if not is_transient:
                break

            self._current = (number + 1) % len(self._urls)
            if request.is_write and error.executed != "no" and not has_keys:
                break
            # Another try may get the stored reply, but a server that can't decode it never will.
            lost_replies += error.executed == "yes" and error.status == 502
            if lost_replies > len(self._urls):
                break
            rounds, rest = divmod(attempt + 1, len(self._urls))
            if rest == 0:
                # A 503 asks for a pause of one second.
                pause = random.uniform(1, 1.5) if error.status == 503 else _backoff(rounds)
                time.sleep(max(0, min(pause, deadline.left(), self._lifetime())))

        error.idempotency_key = request.key
        raise error

    def _attempt(
        self, url: str, request: Request, left: float
    ) -> httpx.Response | tuple[CallError, bool]:
        """Returns the response, or else an error and whether a retry can help."""
        headers = {"Content-Type": "application/json"}
        if request.key is not None:
            # The server removes one pair of quotes.
            headers["Idempotency-Key"] = f'"{request.key}"'
        if request.last_event_id:
            headers["Last-Event-ID"] = request.last_event_id
        is_stream = request.last_event_id is not None
        limit = max(0.001, min(left, self.attempt_timeout))
        # The read timeout is what notices a stalled stream, which outlives the deadline.
        timeout = httpx.Timeout(limit, read=self.attempt_timeout if is_stream else limit)
        message = self.http.build_request(
            request.verb, url + request.path, content=request.body, headers=headers, timeout=timeout
        )

        # A session's URL contains its secret.
        server = message.url.netloc.decode()
        try:
            response = self.http.send(message, stream=is_stream)
            if response.is_success:
                return response
            with closing(response):
                response.read()
        except httpx.RequestError as cause:
            executed: Executed = "no" if isinstance(cause, _UNSENT) else "perhaps"
            error = CallError(f"no response from {server}: {cause!r}", executed)
            return error, not isinstance(cause, httpx.LocalProtocolError)

        status = response.status_code
        is_transient = status in (429, 502, 503, 504)
        with suppress(KeyError, TypeError, ValueError):
            problem = response.json()
            if status == 424 and "error" in problem:
                return response
            if problem["executed"] in _CERTAINTY:
                has_ended = status == 410 or problem["title"] == "no such session"
                kind = SessionEnded if has_ended else CallError
                return kind(problem["detail"], problem["executed"], status), is_transient

        # This comes from a proxy, which may have forwarded the request unless it refused it.
        executed = "no" if response.is_client_error else "perhaps"
        error = CallError(f"{server} answered {status}: {response.text:.200}", executed, status)
        return error, is_transient or response.is_server_error


def _backoff(failures: int) -> float:
    return min(1.0, 0.05 * 2.0 ** min(failures, 5)) * random.uniform(0.5, 1)
