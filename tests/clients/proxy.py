"""Usage: proxy.py URL [FAULT...]

A proxy in front of an `http` process, which prints its own URL. Each POST takes the next fault, and
is forwarded once there are none left. GET /keys returns the idempotency key of each POST so far.

    drop           forwards the request, and closes the connection without a response
    html           forwards it, and responds with a proxy's error page
    503:no         responds with that status and `executed`, without forwarding
    stream:TEXT    responds with these server-sent events
"""

import json
import sys
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

target, *faults = sys.argv[1:]
keys = []


class Proxy(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/keys":
            self.respond(200, "application/json", json.dumps(keys).encode())
        else:
            self.respond(*self.forward(b""))

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        keys.append(self.headers["Idempotency-Key"])
        match (faults.pop(0) if faults else "").split(":", 1):
            case ["drop"]:
                self.forward(body)
            case ["html"]:
                self.forward(body)
                self.respond(502, "text/html", b"<h1>Bad Gateway</h1>")
            case ["stream", text]:
                self.respond(200, "text/event-stream", text.encode())
            case [status, executed]:
                problem = {"title": "", "status": int(status), "detail": "", "executed": executed}
                self.respond(int(status), "application/problem+json", json.dumps(problem).encode())
            case _:
                self.respond(*self.forward(body))

    def forward(self, body):
        connection = HTTPConnection(target.removeprefix("http://"))
        connection.request(self.command, self.path, body, dict(self.headers))
        response = connection.getresponse()
        return response.status, response.headers["Content-Type"], response.read()

    def respond(self, status, media_type, body):
        self.send_response(status)
        self.send_header("Content-Type", media_type)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


server = ThreadingHTTPServer(("127.0.0.1", 0), Proxy)
print(f"listening on http://127.0.0.1:{server.server_port}", flush=True)
server.serve_forever()
