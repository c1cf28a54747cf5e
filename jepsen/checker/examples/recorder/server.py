"""A small key-value server to test: `GET`, `PUT` and `DELETE /KEY`, with JSON values.

It prints its URL on startup. Like a real service under load, it rejects some requests
and handles others so late that the client times out. With `--stale-reads`, it has a
bug: writes and deletes do not invalidate its read cache.
"""

import argparse
import contextlib
import itertools
import threading
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

REJECT_EVERY = 37
STALL_EVERY = 61
STALL_SECONDS = 0.7


class Server(ThreadingHTTPServer):
    """Stores values in memory, behind a read cache."""

    def __init__(self, stale_reads: bool) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.stale_reads = stale_reads
        self.request_numbers = itertools.count(1)
        self.lock = threading.Lock()
        self.values: dict[str, bytes] = {}
        self.cache: dict[str, bytes] = {}

    def read(self, key: str) -> bytes | None:
        with self.lock:
            if key not in self.cache and key in self.values:
                self.cache[key] = self.values[key]
            return self.cache.get(key)

    def write(self, key: str, value: bytes | None) -> None:
        with self.lock:
            if value is None:
                self.values.pop(key, None)
            else:
                self.values[key] = value
            if not self.stale_reads:
                self.cache.pop(key, None)


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        value = self.server.read(self.path)
        if value is None:
            self.respond(HTTPStatus.NOT_FOUND)
        else:
            self.respond(HTTPStatus.OK, value)

    def do_PUT(self) -> None:
        self.update(self.rfile.read(int(self.headers["Content-Length"])))

    def do_DELETE(self) -> None:
        self.update(None)

    def update(self, value: bytes | None) -> None:
        number = next(self.server.request_numbers)
        if number % REJECT_EVERY == 0:
            self.respond(HTTPStatus.TOO_MANY_REQUESTS)
            return
        if number % STALL_EVERY == 0:
            time.sleep(STALL_SECONDS)
        self.server.write(self.path, value)
        self.respond(HTTPStatus.OK)

    def respond(self, status: HTTPStatus, body: bytes = b"") -> None:
        # The client may have timed out and closed the connection.
        with contextlib.suppress(ConnectionError):
            self.send_response_only(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stale-reads", action="store_true", help="inject the bug")
    server = Server(parser.parse_args().stale_reads)
    print(f"http://127.0.0.1:{server.server_port}", flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main()
