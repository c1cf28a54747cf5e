"""Clients that pay into one account and read it through the `bank-clients` Service, and record their history.

They never retry, so every failure counts.
"""

import itertools
import json
import threading
import time
import urllib.request
from http.client import HTTPException
from pathlib import Path
from urllib.error import HTTPError, URLError

from k8s.control_plane import ControlPlane
from support import AUTHORIZATION, background, sh, until

CLIENTS = 2
PAUSE = 0.1
numbers = itertools.count()


def request(api: ControlPlane, method: str, path: str) -> int:
    addresses = [each["addresses"][0] for service, each in api.endpoints() if service == "bank-clients"]
    if not addresses:
        raise URLError("no pod is ready")
    url = f"http://{addresses[next(numbers) % len(addresses)]}:8080{path}"
    with urllib.request.urlopen(urllib.request.Request(url, headers=AUTHORIZATION, method=method), timeout=30) as response:
        return int(response.read())


def is_definite(error: Exception) -> bool:
    if isinstance(error, HTTPError):
        return error.code == 503
    # urllib wraps only the errors that precede a complete request.
    return isinstance(error, URLError)


class Load:
    def __init__(self, api: ControlPlane, account: str) -> None:
        self.api = api
        self.account = account
        self.events: list[dict[str, object]] = []
        self.acknowledged_at: list[float] = []
        self.balances: list[int] = []
        self.failed_writes: list[str] = []
        self.lock = threading.Lock()
        self.stopped = threading.Event()
        self.clients = [background(self.client_loop) for _ in range(CLIENTS)]

    def client_loop(self) -> None:
        process = next(numbers)
        for operation in itertools.cycle(["add", "add", "read"]):
            if self.stopped.wait(PAUSE):
                return
            argument = 1 if operation == "add" else None
            self.record(process, "invoke", operation, argument)
            try:
                self.record(process, "ok", operation, self.pay() if operation == "add" else self.balance())
            except (OSError, HTTPException) as error:
                self.record(process, "fail" if is_definite(error) else "info", operation, argument)
                if operation == "add":
                    self.failed_writes.append(f"{time.strftime('%T')} {error}")
                # The operation may still be in flight.
                process = next(numbers)

    def record(self, process: int, type: str, operation: str, value: int | None) -> None:
        with self.lock:
            now = time.monotonic_ns()
            self.events.append({"time": now, "process": process, "type": type, "f": operation, "value": value})

    def pay(self) -> int:
        balance = request(self.api, "POST", f"/pay/{self.account}/1")
        self.acknowledged_at.append(time.monotonic())
        self.balances.append(balance)
        return balance

    def balance(self) -> int:
        try:
            return request(self.api, "GET", f"/balance/{self.account}")
        except HTTPError as error:
            if error.code == 404:
                return 0
            raise

    def wait_for_writes(self, count: int = 20) -> None:
        target = len(self.acknowledged_at) + count
        until("payments are acknowledged", lambda: len(self.acknowledged_at) >= target)

    def stop(self) -> None:
        self.stopped.set()
        for client in self.clients:
            client.join()

    def check(self, linearizable: bool = True) -> None:
        """Requires this verdict from the checker on the history so far."""
        history = Path(f"{self.account}.jsonl")
        history.write_text("".join(json.dumps(event) + "\n" for event in self.events[:]))
        check = f"./sixbells-checker check {history} --model counter"
        sh(check if linearizable else f"set +e; {check}; [ $? = 1 ]")
