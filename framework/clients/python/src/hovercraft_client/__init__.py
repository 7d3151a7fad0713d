"""Calls a HovercRaft service over HTTP, with the types that `openapi-python-client` generates.

    from book_client.api.methods import add
    from book_client.models import AddArguments
    from hovercraft_client import Client

    with Client(["http://a:8080", "http://b:8080"]) as book:
        print(book.call(add, AddArguments(item="bolt", count=3)))

The guide is docs/guide/python-typescript.md in the source repository.
"""

from ._client import Client, Missed, Opened, Session, Unreadable
from ._errors import CallError, Executed, FeedError, MethodError, SessionEnded

__all__ = [
    "CallError",
    "Client",
    "Executed",
    "FeedError",
    "MethodError",
    "Missed",
    "Opened",
    "Session",
    "SessionEnded",
    "Unreadable",
]
