"""Sends payments, and checks that each acknowledged one was applied exactly once."""

import asyncio
import collections
import contextlib
import itertools
import resource
import threading
import time
from collections.abc import Iterator, Sequence
from http.client import HTTPConnection, HTTPException

from compose.cluster import HTTP_PORT, NODES, address, balances, wait_until_ready
from support import AUTHORIZATION, DEADLINE, until


class Load:
    """Clients that pay 1 into a new account each time, so that a balance counts a payment's effects."""

    def __init__(self, clients: int, per_second: int, name_bytes: int) -> None:
        self.name_bytes = name_bytes
        self.acknowledged: list[str] = []
        self.errors: collections.Counter[str] = collections.Counter()
        # The acknowledged payments whose loss the manual allows.
        self.written_off: set[str] = set()
        self.stopped = threading.Event()
        self.threads = [
            threading.Thread(target=self.client_loop, args=(client, clients / per_second)) for client in range(clients)
        ]

    def client_loop(self, client: int, interval: float) -> None:
        connections = [HTTPConnection("127.0.0.1", HTTP_PORT[node], timeout=3) for node in NODES]
        rotation = itertools.cycle(connections)
        for number in itertools.count():
            started = time.monotonic()
            account = f"{client}-{number}".ljust(self.name_bytes, "x")
            if not self.pay(account, rotation):
                break
            self.acknowledged.append(account)

            # Retry some payments on another node, as if the response had been lost.
            if number % 10 == 0:
                self.pay(account, rotation)
            self.stopped.wait(started + interval - time.monotonic())

        for connection in connections:
            connection.close()

    def pay(self, account: str, rotation: Iterator[HTTPConnection]) -> bool:
        """Tries one node after another until the payment is acknowledged, or the load is stopped."""
        # The bank makes the customer part of the key, whose length is limited.
        headers = AUTHORIZATION | {"Idempotency-Key": "1", "X-Customer": account.rstrip("x")}
        while not self.stopped.is_set():
            connection = next(rotation)
            try:
                connection.request("POST", f"/pay/{account}/1", headers=headers)
                answer = connection.getresponse()
                answer.read()
                if answer.status == 200:
                    return True
                self.errors[f"HTTP {answer.status}"] += 1
            except (OSError, HTTPException) as error:
                self.errors["timeout" if isinstance(error, TimeoutError) else "connection"] += 1
                connection.close()
            self.stopped.wait(0.1)
        return False

    def burst(self, node: str, callers: int, payments: int) -> collections.Counter[int]:
        """Connects many callers, which then all pay at once. Counts the responses by their status."""
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
        # The engine's proxy for published ports would be the bottleneck.
        host = address(node)
        headers = f"Host: bank\r\nAuthorization: {AUTHORIZATION['Authorization']}\r\nIdempotency-Key: 1\r\n"
        statuses: collections.Counter[int] = collections.Counter()

        async def pay(caller: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            for number in range(payments):
                account = f"burst-{caller}-{number}"
                writer.write(f"POST /pay/{account}/1 HTTP/1.1\r\n{headers}\r\n".encode())
                status = int((await reader.readuntil(b"\r\n\r\n")).split()[1])
                await reader.readline()
                statuses[status] += 1
                if status == 200:
                    self.acknowledged.append(account)
            writer.close()

        async def run() -> None:
            connections = [await asyncio.open_connection(host, 8080) for _ in range(callers)]
            await asyncio.gather(*(pay(caller, *streams) for caller, streams in enumerate(connections)))

        asyncio.run(asyncio.wait_for(run(), DEADLINE))
        return statuses

    def mark(self) -> int:
        """The current position in the list of acknowledged payments."""
        return len(self.acknowledged)

    def wait_for_progress(self) -> None:
        """Waits for more payments than can be in flight, so some were both sent and acknowledged."""
        target = self.mark() + 5 * len(self.threads)
        until("payments are acknowledged", lambda: self.mark() >= target)

    def lost(self, nodes: Sequence[str] = NODES) -> set[str]:
        """The acknowledged payments that are missing. Fails if one was applied twice, or the nodes differ."""
        wait_until_ready(nodes)
        self.wait_for_progress()
        expected = set(self.acknowledged[:]) - self.written_off

        missing = []
        for node in nodes:
            found = balances(node)
            repeated = {account: balance for account, balance in found.items() if balance != 1}
            assert not repeated, f"{node} applied payments more than once: {repeated}"
            missing.append(expected - found.keys())
        assert all(each == missing[0] for each in missing), f"the nodes lack different payments: {missing}"
        return missing[0]

    def verify(self, nodes: Sequence[str] = NODES) -> None:
        lost = self.lost(nodes)
        assert not lost, f"{len(lost)} acknowledged payments were lost: {sorted(lost)[:20]}"

    def write_off(self, since: int) -> None:
        """Requires a loss, which shows that the check works, but only of payments after the mark `since`."""
        lost = self.lost()
        assert lost, "the check did not notice the loss"
        early = lost.intersection(self.acknowledged[:since])
        assert not early, f"{len(early)} payments were lost that the manual promises to keep: {sorted(early)[:20]}"
        print(f"         {len(lost)} payments lost, as documented", flush=True)
        self.written_off |= lost


@contextlib.contextmanager
def paying(clients: int, per_second: int, name_bytes: int = 0) -> Iterator[Load]:
    load = Load(clients, per_second, name_bytes)
    for thread in load.threads:
        thread.start()
    try:
        yield load
    finally:
        load.stopped.set()
        for thread in load.threads:
            thread.join()
