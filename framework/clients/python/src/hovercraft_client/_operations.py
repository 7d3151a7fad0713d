"""The modules that openapi-python-client generates, one for each method.

The protocols let a type checker infer a call's argument and result from its module. They take the
error responses out of the result's union, because we raise those.
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Protocol, TypeVar

import httpx

from ._errors import CallError, MethodError

Body_contra = TypeVar("Body_contra", contravariant=True)
Result_co = TypeVar("Result_co", covariant=True)

# What generated code raises for JSON of another shape.
DECODING_ERRORS = (AttributeError, KeyError, TypeError, ValueError)


class _Problem(Protocol):
    @property
    def executed(self) -> object: ...
    @property
    def detail(self) -> str: ...


class _Entries(Protocol[Result_co]):
    @property
    def entries(self) -> Sequence[Result_co]: ...


class _Events(Protocol[Result_co]):
    @property
    def events(self) -> _Entries[Result_co]: ...


class _Trimmed(Protocol):
    @property
    def trimmed(self) -> object: ...


class _Diverged(Protocol):
    @property
    def diverged(self) -> object: ...


class Method(Protocol[Body_contra, Result_co]):
    """A method that takes arguments, or `post_call`."""

    def _get_kwargs(self, *, body: Body_contra) -> dict[str, Any]: ...
    def _parse_response(self, *, client: Any, response: httpx.Response) -> Result_co | _Problem: ...


class PlainMethod(Protocol[Result_co]):
    """A method that needs no arguments."""

    def _get_kwargs(self) -> dict[str, Any]: ...
    def _parse_response(self, *, client: Any, response: httpx.Response) -> Result_co | _Problem: ...


class FeedMethod(Protocol[Body_contra, Result_co]):
    """A read that takes a feed's cursor, and returns a page of entries."""

    def _get_kwargs(self, *, body: Body_contra) -> dict[str, Any]: ...
    def _parse_response(
        self, *, client: Any, response: httpx.Response
    ) -> _Events[Result_co] | _Trimmed | _Diverged | _Problem: ...


def encode(method: Any, body: object) -> tuple[str, bytes]:
    """Returns what follows `/call` in the method's path, and the request's body."""
    request = method._get_kwargs() if body is None else method._get_kwargs(body=body)
    path: str = request["url"]
    if not path.startswith("/call"):
        raise TypeError(f"{method.__name__} is neither in `api.methods` nor `post_call`")
    content = httpx.Request("POST", path, json=request.get("json")).content
    return path.removeprefix("/call"), content


def decode(method: Any, response: httpx.Response) -> Any:
    """Returns the result in a response with status 200, or the problem in one with 424."""
    try:
        return method._parse_response(client=None, response=response)
    except DECODING_ERRORS as error:
        detail = f"cannot decode the reply {response.text:.200}; generate the client again"
        raise CallError(detail, "yes", response.status_code) from error


def decode_error(method: Any, contents: object) -> MethodError:
    """Converts the JSON value in a method's `Err`."""
    detail = f"the method returned the error {json.dumps(contents):.200}"
    problem = {"title": "", "status": 424, "detail": detail, "executed": "yes", "error": contents}
    # If the error is newer than the generated code, it stays JSON.
    with suppress(CallError, AttributeError):
        contents = decode(method, httpx.Response(424, json=problem)).error
    return MethodError(detail, contents)
