import json
import ssl
import threading
import time
import uuid
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any, Self, TypeVar, overload

import httpx

from ._errors import CallError, FeedError, MethodError, SessionEnded
from ._operations import (
    DECODING_ERRORS,
    FeedMethod,
    Method,
    PlainMethod,
    decode,
    decode_error,
    encode,
)
from ._servers import Deadline, Request, Servers

Body = TypeVar("Body")
Result = TypeVar("Result")
Event = TypeVar("Event")
OnError = Callable[[MethodError], object] | None

# A cluster remembers an idempotency key for at least 120 s. The rest is for the last attempt to get
# from here into the log.
TIMEOUT_MAX = 90


@dataclass(frozen=True)
class Opened:
    """A new session has subscribed. Events before it are lost, so reload what depends on them."""


@dataclass(frozen=True)
class Missed:
    """This many events were dropped, because they weren't read in time."""

    count: int


@dataclass(frozen=True)
class Unreadable:
    """An event that the server can't decode, or that has none of the expected types."""

    reason: str


class _Service:
    """What the service's OpenAPI description says about retries. It's fetched by the first call."""

    def __init__(self, use_keys: bool) -> None:
        self._use_keys = use_keys
        self._facts: tuple[bool, set[str]] | None = None

    def facts(self, servers: Servers, deadline: Deadline) -> tuple[bool, set[str]]:
        """Returns whether it takes idempotency keys, and the paths of its reads after `/call`."""
        if self._facts is None:
            response = servers.send(Request("GET", "/openapi.json"), deadline)
            try:
                paths = response.json()["paths"]
                names = [it["name"] for it in paths["/call"]["post"]["parameters"]]
            except DECODING_ERRORS as error:
                raise CallError(f"{response.url} does not describe a HovercRaft service") from error
            reads = {it.removeprefix("/watch") for it in paths if it.startswith("/watch/")}
            self._facts = self._use_keys and "Idempotency-Key" in names, reads
        return self._facts


class _Caller:
    """The requests that work both inside and outside a session."""

    _servers: Servers

    def _facts(self, deadline: Deadline) -> tuple[bool, set[str]]:
        raise NotImplementedError

    @overload
    def call(
        self, method: PlainMethod[Result], /, *, idempotency_key: str | None = None
    ) -> Result: ...
    @overload
    def call(
        self, method: Method[Body, Result], body: Body, /, *, idempotency_key: str | None = None
    ) -> Result: ...
    def call(self, method: Any, body: Any = None, /, *, idempotency_key: str | None = None) -> Any:
        """Calls a method, which is a module of the generated `api.methods`, or `post_call`.

        A write is executed at most once. It gets a random idempotency key unless you pass one.

        Raises:
            MethodError: The method returned `Err`.
            CallError: There is no result. Its `executed` says whether the call took effect.
        """
        name, content = encode(method, body)
        deadline = Deadline(self._servers.timeout)
        has_keys, reads = self._facts(deadline)
        is_write = name not in reads
        if idempotency_key is None and has_keys and is_write:
            idempotency_key = uuid.uuid4().hex
        request = Request("POST", f"/call{name}", content, is_write, idempotency_key)
        response = self._servers.send(request, deadline, has_keys=has_keys)
        if response.status_code == 424:
            raise decode_error(method, response.json()["error"])
        return decode(method, response)

    @overload
    def watch(
        self, method: PlainMethod[Result], /, *, on_error: OnError = None
    ) -> Generator[Result, None, None]: ...
    @overload
    def watch(
        self, method: Method[Body, Result], body: Body, /, *, on_error: OnError = None
    ) -> Generator[Result, None, None]: ...
    def watch(
        self, method: Any, body: Any = None, /, *, on_error: OnError = None
    ) -> Generator[Any, None, None]:
        """Yields a read's current result, and then the latest one whenever it changes.

        Raises:
            MethodError: The method returned `Err`. With `on_error`, that gets it instead, and the
                watch continues.
            CallError: The read is refused, or no server could resume it within the timeout.
        """
        name, content = encode(method, body)
        request = Request("POST", f"/watch{name}", content, last_event_id="")
        with closing(self._servers.stream(request)) as events:
            for event in events:
                if event.name == "message":
                    yield decode(method, httpx.Response(200, text=event.data))
                elif event.name == "failed":
                    # Only a feed's failures have no id, and it can't continue after them.
                    error = _failure(method, event.data, is_feed=event.id is None)
                    if not (on_error and event.id and isinstance(error, MethodError)):
                        raise error
                    on_error(error)

    @overload
    def wait(
        self, method: PlainMethod[Result], /, *, until: Callable[[Result], object] = bool
    ) -> Result: ...
    @overload
    def wait(
        self,
        method: Method[Body, Result],
        body: Body,
        /,
        *,
        until: Callable[[Result], object] = bool,
    ) -> Result: ...
    def wait(self, method: Any, body: Any = None, /, *, until: Any = bool) -> Any:
        """Watches a read until `until` accepts its result: by default, until it isn't empty."""
        with closing(self.watch(method, body)) as results:
            return next(result for result in results if until(result))

    def follow(
        self, method: FeedMethod[Body, Result], body: Body, /
    ) -> Generator[Result, None, None]:
        """Yields each entry of a feed after the cursor in `body`, once and in order.

        Raises:
            FeedError: The entries after the cursor were trimmed, or lost in a restore.
            CallError: As for `watch`.
        """
        pages: Generator[Any, None, None] = self.watch(method, body)
        with closing(pages):
            for page in pages:
                yield from page.events.entries


def _failure(method: Any, data: str, is_feed: bool) -> Exception:
    """Converts the data of a `failed` event."""
    match contents := json.loads(data):
        case {"Trimmed": {"oldest": _}} if is_feed:
            page = decode(method, httpx.Response(200, text=data))
            return FeedError("Trimmed", page.trimmed.oldest)
        case {"Diverged": {"oldest": _}} if is_feed:
            page = decode(method, httpx.Response(200, text=data))
            return FeedError("Diverged", page.diverged.oldest)
    return decode_error(method, contents)


class Client(_Caller):
    """A blocking client, which threads can share. It connects on first use.

    Args:
        servers: The URLs of the service's `http` processes, in order of preference.
        token: The bearer token, if the servers require one.
        timeout: For how many seconds a call is retried, or a stream tries to resume. At most 90,
            so that the last retry arrives while the cluster still knows the idempotency key.
        attempt_timeout: After how many seconds of silence to try the next server. Keep it above
            the 5 s between the comments of an idle stream.
        idempotency_keys: Pass `False` behind a router, where keys don't prevent a second execution.
        verify: A TLS context, for example with your own certificate authority.
    """

    def __init__(
        self,
        servers: str | Sequence[str],
        *,
        token: str | None = None,
        timeout: float = 30,
        attempt_timeout: float = 12,
        idempotency_keys: bool = True,
        verify: ssl.SSLContext | bool = True,
    ) -> None:
        urls = [url.rstrip("/") for url in ([servers] if isinstance(servers, str) else servers)]
        if not urls or not all(url.startswith(("http://", "https://")) for url in urls):
            raise ValueError(f"servers is {servers!r}; expected URLs like http://localhost:8080")
        if not 0 < timeout <= TIMEOUT_MAX:
            raise ValueError(
                f"timeout is {timeout} s; it must be above 0 and at most {TIMEOUT_MAX} s, because a"
                " later retry could be executed again"
            )
        if not attempt_timeout > 0:
            raise ValueError(f"attempt_timeout is {attempt_timeout} s; it must be above 0")

        http = httpx.Client(
            headers={"Authorization": f"Bearer {token}"} if token else {},
            verify=verify,
            # Each stream holds a connection, and must not make keep-alives wait for one.
            limits=httpx.Limits(max_connections=None),
        )
        self._servers = Servers(http, urls, timeout, attempt_timeout)
        self._service = _Service(idempotency_keys)

    def _facts(self, deadline: Deadline) -> tuple[bool, set[str]]:
        return self._service.facts(self._servers, deadline)

    def session(self, expiry: float = 10) -> "Session":
        """Opens a session, which ends `expiry` seconds (1 to 120) after its last keep-alive."""
        deadline = Deadline(self._servers.timeout)
        facts = self._facts(deadline)
        # This is safe to repeat, because a session that nobody uses expires.
        request = Request("POST", "/sessions", json.dumps({"expiry": expiry}).encode())
        response = self._servers.send(request, deadline)
        url = f"{response.url}/{response.json()['session']}"
        valid = Deadline(expiry - response.elapsed.total_seconds())
        return Session(self._servers, url, facts, expiry, valid)

    def listen(
        self, subscribe: Callable[["Session"], object], /, *types: type[Event], expiry: float = 10
    ) -> Generator[Event | Opened | Missed | Unreadable, None, None]:
        """Opens a session, calls `subscribe` with it, and yields `Opened` and then its events.

        Starts over whenever the session ends. `types` are as for `Session.events`.
        """
        while True:
            with self.session(expiry) as session, suppress(SessionEnded):
                subscribe(session)
                yield Opened()
                yield from session.events(*types)
            # Sessions that end immediately must not use up the server's limit.
            time.sleep(expiry / 10)

    def close(self) -> None:
        """Closes the connections. Close sessions first, or they are left to expire."""
        self._servers.http.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Session(_Caller):
    """An identity that can hold locks and receive events, which a thread keeps alive.

    It lives in one `http` process, so it can't fail over. Once it has ended, its methods raise
    `SessionEnded`.
    """

    def __init__(
        self,
        parent: Servers,
        url: str,
        facts: tuple[bool, set[str]],
        expiry: float,
        valid: Deadline,
    ) -> None:
        self._known_facts = facts
        self._valid = valid
        self._ended = threading.Event()
        self._is_closed = False
        self._last_event_id = ""
        self._servers = Servers(
            parent.http, [url], parent.timeout, parent.attempt_timeout, self._lifetime
        )
        # A keep-alive that hangs must leave time for another.
        self._control = Servers(parent.http, [url], expiry, expiry / 3)
        threading.Thread(target=self._keep_alive, args=[expiry], daemon=True).start()

    def _facts(self, deadline: Deadline) -> tuple[bool, set[str]]:
        return self._known_facts

    def _lifetime(self) -> float:
        left = self._valid.left()
        if left <= 0:
            self._ended.set()
        return 0 if self._ended.is_set() else left

    def _keep_alive(self, expiry: float) -> None:
        # httpx raises `RuntimeError` once the client is closed.
        with suppress(CallError, RuntimeError):
            while not self._ended.wait(self._valid.left() - expiry * 0.75):
                response = self._control.send(Request("POST", "/keep-alive"), self._valid)
                # The guarantee counts from when the keep-alive was sent.
                self._valid = Deadline(expiry - response.elapsed.total_seconds())
        self._ended.set()

    @property
    def is_alive(self) -> bool:
        """Whether the last confirmed keep-alive still covers this moment."""
        return self._lifetime() > 0

    def events(self, *types: type[Event]) -> Generator[Event | Missed | Unreadable, None, None]:
        """Yields the events that the service sends to this session, until you close it.

        `types` are generated classes: `Event`, or its variants such as `EventSet`. Without any, the
        events are plain JSON values. A second call continues where the first one stopped.
        """
        request = Request("GET", "/events", last_event_id=self._last_event_id)
        try:
            with closing(self._servers.stream(request)) as events:
                for event in events:
                    self._last_event_id = event.id or self._last_event_id
                    match event.name:
                        case "message":
                            yield _decode_event(event.data, types)
                        case "missed":
                            yield Missed(int(event.data))
                        case "unreadable":
                            yield Unreadable(event.data)
                        case "end":
                            raise CallError(json.loads(event.data)["detail"])
        except SessionEnded:
            self._ended.set()
            if not self._is_closed:
                raise

    def close(self) -> None:
        """Ends the session, which releases its locks. If that fails, it's left to expire."""
        was_alive, self._is_closed = self.is_alive, True
        self._ended.set()
        if was_alive:
            with suppress(CallError, RuntimeError):
                self._control.send(Request("DELETE", ""), Deadline(min(self._valid.left(), 5)))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _decode_event(data: str, types: Sequence[Any]) -> Any:
    with suppress(ValueError):
        value = json.loads(data)
        if not types:
            return value
        for kind in types:
            with suppress(*DECODING_ERRORS):
                # A variant without fields is generated as an enum.
                return getattr(kind, "from_dict", kind)(value)
    return Unreadable(f"the event has none of the expected types: {data:.200}")
