#!/usr/bin/env python3
"""Holds a lock in the `locks` service through `hovercraft http`, using only the standard library.

    $ hovercraft up --app locks &
    $ hovercraft http --app locks &
    $ python3 lock.py payroll        # holds the lock until you press Enter
"""
import contextlib
import http.client
import json
import os
import sys
import threading
import time
import urllib.request


class Session:
    """A session with one `http` process. A thread keeps it alive until it is closed."""

    def __init__(self, server, token=None, expiry=10):
        self.url, self.closed = server, threading.Event()
        self.headers = {"Authorization": f"Bearer {token}"} if token else {}
        self.url += "/sessions/" + self.send("POST", "/sessions", {"expiry": expiry})["session"]
        threading.Thread(target=self.keep_alive, args=(expiry / 4,), daemon=True).start()

    def open(self, method, path, body=None, headers={}):
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, {**self.headers, **headers})
        request.method = method
        return urllib.request.urlopen(request, timeout=15)

    def send(self, method, path, body=None):
        with self.open(method, path, body) as answer:
            return json.loads(answer.read() or "null")

    def call(self, request):
        return self.send("POST", "/call", request)

    def keep_alive(self, interval):
        while not self.closed.wait(interval):
            with contextlib.suppress(OSError):
                self.send("POST", "/keep-alive")

    def events(self):
        """Yields the name and the data of each event. A broken stream is resumed."""
        last = "0"
        while True:
            stream, fields = self.open("GET", "/events", headers={"Last-Event-ID": last}), {}
            with stream, contextlib.suppress(OSError, http.client.HTTPException):
                for line in stream:
                    name, _, value = line.decode().rstrip("\n").partition(": ")
                    fields[name] = value
                    if line == b"\n" and "event" in fields:
                        last = fields.get("id", last)
                        yield fields.pop("event"), json.loads(fields["data"])

    def close(self):
        """Closes the session, which releases its locks immediately."""
        self.closed.set()
        with contextlib.suppress(OSError):
            self.send("DELETE", "")


class Lock:
    """Waits for a lock, and holds it within a `with` block.

    Check `is_held()` before each step of the work, and pass `token` to each resource that the lock
    protects. Only that fencing token can stop a holder that was paused.
    """

    def __init__(self, name, server="http://localhost:8080", token=None, lease=10):
        self.name, self.lease, self.until, self.token = name, lease, 0, None
        self.session = Session(server, token, expiry=min(lease, 120))

    def __enter__(self):
        lease = {"secs": self.lease, "nanos": 0}
        claim = {"name": self.name, "owner": f"python {os.getpid()}", "lease": lease, "wait": True}
        try:
            with contextlib.closing(self.session.events()) as events:
                # An event may be stale, so only the reply to a new request starts the lease. A
                # newly created cluster delays the claim, because it may have lost track of a
                # holder.
                while (reply := self.ask({"Claim": claim})) == "Waiting" or "Delayed" in reply:
                    event, data = next(events)
                    if event == "end":
                        raise ConnectionError(data["detail"])
            if "Held" not in reply:
                raise ValueError(reply)
        except BaseException:
            self.session.close()
            raise
        threading.Thread(target=self.renew, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.until = 0
        self.session.close()

    def is_held(self):
        return time.monotonic() < self.until and not self.session.closed.is_set()

    def ask(self, request):
        sent = time.monotonic()
        reply = self.session.call(request)
        if isinstance(reply, dict) and "Held" in reply:
            # The lease started after the request was sent. Clocks may differ by 1%.
            self.token, self.until = reply["Held"]["token"], sent + 0.99 * self.lease
        return reply

    def renew(self):
        while not self.session.closed.wait(self.lease / 4):
            with contextlib.suppress(OSError):
                self.ask({"Renew": {"name": self.name}})


if __name__ == "__main__":
    # The arguments are the name of the lock, and optionally the server and a bearer token.
    with Lock(*sys.argv[1:]) as lock:
        print(f"held with token {lock.token}", flush=True)
        sys.stdin.readline()
        print("released" if lock.is_held() else "lost")
