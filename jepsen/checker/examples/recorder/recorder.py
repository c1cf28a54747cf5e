"""Runs concurrent clients against a key-value service, and writes `history.jsonl`.

Check the history with `sixbells-checker check history.jsonl --model kv`. To test your
own service, replace `send`.
"""

import argparse
import json
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from typing import TextIO
from urllib.parse import urlsplit

CLIENTS = 5
OPERATIONS_PER_CLIENT = 100
KEYS = ["a", "b", "c"]
TIMEOUT_SECONDS = 0.5


class Rejected(Exception):
    """The service guarantees that the request had no effect."""


def send(url: str, f: str, key: str, value: int | None) -> object:
    """Performs one operation, without retries. Returns the value read or written."""
    # Unlike urllib, http.client ignores the environment's proxy settings.
    with closing(HTTPConnection(urlsplit(url).netloc, timeout=TIMEOUT_SECONDS)) as http:
        if f == "read":
            http.request("GET", f"/{key}")
        elif f == "delete":
            http.request("DELETE", f"/{key}")
        else:
            http.request("PUT", f"/{key}", json.dumps(value))
        response = http.getresponse()
        if response.status == HTTPStatus.OK:
            return json.load(response) if f == "read" else value
        if response.status == HTTPStatus.NOT_FOUND and f == "read":
            return None  # A missing key is a result to check, not an error.
        if response.status == HTTPStatus.TOO_MANY_REQUESTS:
            raise Rejected(response.reason)
        raise HTTPException(f"HTTP {response.status}")


class Recorder:
    """Writes one JSON line per invocation or completion."""

    def __init__(self, out: TextIO) -> None:
        self.out = out
        self.lock = threading.Lock()
        # Wall-clock start plus monotonic elapsed time, as in recorder.go, so that the
        # histories of several programs on one machine can be merged.
        self.offset = time.time_ns() - time.monotonic_ns()

    def event(self, kind: str, operation: dict[str, object], **fields: object) -> None:
        with self.lock:
            now = self.offset + time.monotonic_ns()
            event = {"time": now, "type": kind, **operation, **fields}
            self.out.write(json.dumps(event) + "\n")


def run_client(recorder: Recorder, url: str, client: int) -> None:
    rng = random.Random(client)
    process = client
    for number in range(OPERATIONS_PER_CLIENT):
        f = rng.choice(["read", "read", "write", "write", "delete"])
        key = rng.choice(KEYS)
        # Unique values make the check fast, and show which write a read saw.
        value = client * OPERATIONS_PER_CLIENT + number if f == "write" else None
        operation: dict[str, object] = {
            "process": process,
            "f": f,
            "key": key,
            "value": value,
        }
        recorder.event("invoke", operation)
        try:
            result = send(url, f, key, value)
        except (Rejected, ConnectionRefusedError) as error:
            recorder.event("fail", operation, error=str(error))
        except (OSError, HTTPException) as error:
            # After a timeout or a broken connection, the request may still take effect.
            # It stays in flight, so the client continues under a new process ID.
            recorder.event("info", operation, error=str(error))
            process += CLIENTS
        else:
            recorder.event("ok", operation, value=result)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url", help="the URL of the service, which must start empty")
    url = parser.parse_args().url
    # Line buffering preserves the history if this program is killed.
    with (
        open("history.jsonl", "w", encoding="utf-8", buffering=1) as out,
        ThreadPoolExecutor(CLIENTS) as pool,
    ):
        recorder = Recorder(out)
        clients = [pool.submit(run_client, recorder, url, n) for n in range(CLIENTS)]
        for client in clients:
            client.result()


if __name__ == "__main__":
    main()
