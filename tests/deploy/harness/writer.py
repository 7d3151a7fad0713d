"""A client that keeps writing while a test disturbs the cluster."""

import http.client
import itertools
import json
import socket
import threading
import time
from pathlib import Path

from .shell import spawn, wait_for

# The pause between a connection's calls, in seconds. It leaves CPU time for a whole Kubernetes.
PAUSE = 0.02

_counters = itertools.count()


class Writer:
    """Increments counters on several connections, for the duration of a `with` block.

    The block fails if a call fails, or if a reply isn't one more than the previous one, which means
    that a write was lost or executed twice. `connect` is a function such as those that `over_http`
    returns. It opens a connection, as a function that increments the named counter.

    With `may_fail`, calls may fail because the test takes the majority away. Each such call may
    have been executed, but every acknowledged one must still be there.
    """

    def __init__(self, connect, *, connections=4, may_fail=False):
        self._connect = connect
        self._may_fail = may_fail
        self._stop = threading.Event()
        self._acknowledged = {f"writer-{next(_counters)}": 0 for _ in range(connections)}
        self._threads = [
            threading.Thread(target=self._write, args=[key], daemon=True)
            for key in self._acknowledged
        ]
        self._latencies = []
        self._failures = []
        self._violations = []

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        self._wait_for_progress()
        return self

    def __exit__(self, error, *_):
        try:
            # Only a later write can show that the earlier ones are still there.
            if not error:
                self._wait_for_progress()
        finally:
            self._stop.set()
            for thread in self._threads:
                thread.join()
            slowest = max(self._latencies, default=0) * 1000
            print(
                f"    {len(self._latencies):,} writes, {len(self._failures)} failed,"
                f" the slowest took {slowest:,.0f} ms"
            )
        if not error:
            problems = self._violations + ([] if self._may_fail else self._failures)
            assert not problems, "\n".join(problems[:10])

    def _wait_for_progress(self):
        before = dict(self._acknowledged)

        def has_progressed():
            if self._failures and not self._may_fail:
                raise AssertionError("\n".join(self._failures[:10]))
            # The first reply may belong to a call from before.
            return all(self._acknowledged[key] >= count + 2 for key, count in before.items())

        wait_for("writes on every connection", has_progressed)

    def _write(self, key):
        increment, value, uncertain = None, 0, 0
        while not self._stop.wait(PAUSE):
            started = time.monotonic()
            try:
                increment = increment or self._connect()
                reply = increment(key)
            except (OSError, http.client.HTTPException, ValueError) as error:
                self._failures.append(f"{time.strftime('%T')} {key} failed: {error!r}")
                increment, uncertain = None, uncertain + 1
                continue
            self._latencies.append(time.monotonic() - started)
            if not value < reply <= value + 1 + uncertain:
                self._violations.append(f"{time.strftime('%T')} {key} went from {value} to {reply}")
            # A call that timed out may still be executed after later ones.
            uncertain = max(0, uncertain - max(0, reply - value - 1))
            value = reply
            self._acknowledged[key] += 1


def over_http(address, *, token=None, request=None, connect=socket.create_connection):
    """Connects a Writer to `hovercraft http` at (host, port).

    `request` maps a counter's name to a path and a body, by default for the `kv` service.
    """
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    request = request or (lambda key: ("/call", {"Incr": {"key": key, "delta": 1}}))

    def open_connection():
        connection = http.client.HTTPConnection(*address)
        connection.sock = connect(address, timeout=60)

        def increment(key):
            path, body = request(key)
            connection.request("POST", path, json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
            if response.status != 200:
                raise ValueError(f"{response.status} {text}")
            reply = json.loads(text)
            if isinstance(reply, dict):
                (reply,) = reply.values()
            return int(reply)

        return increment

    return open_connection


def over_redis(address, password):
    """Connects a Writer to `hovercraft redis` at (host, port)."""

    def open_connection():
        stream = socket.create_connection(address, timeout=60).makefile("rw", newline="\r\n")

        def command(line, kind):
            print(line, file=stream, flush=True)
            reply = stream.readline().strip()
            if not reply.startswith(kind):
                raise ValueError(reply or "the connection was closed")
            return reply[1:]

        command(f"AUTH {password}", "+")
        return lambda key: int(command(f"INCR {key}", ":"))

    return open_connection


def start_http(config, *, port=8080, program="hovercraft", prefix=()):
    """Starts `hovercraft http` in the sandbox, and returns its address.

    The server is one long-lived native client with default settings, and doesn't repeat a failed
    call, so a Writer sees what an application in Rust would see.
    """
    command = [*prefix, program, "http", "--config", config, "--listen", f"127.0.0.1:{port}"]
    spawn(f"http-{Path(config).stem}-{port}", command)
    address = ("127.0.0.1", port)
    wait_for("the HTTP server", lambda: socket.create_connection(address).close() or True)
    return address
