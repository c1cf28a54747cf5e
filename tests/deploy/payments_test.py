"""Tests the bank's payments end to end, on a local three-node cluster.

Usage: payments_test.py PROGRAM, where PROGRAM is the binary of the `deploy` example.
"""

import collections
import json
import os
import resource
import socket
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request

from nodes import Cluster, get, running
from support import until


def pay(
    http: str,
    account: str,
    amount: int,
    key: str | None = None,
    customer: str | None = None,
    browser: dict[str, str] | None = None,
) -> tuple[int, str]:
    headers = {name: value for name, value in {"Idempotency-Key": key, "X-Customer": customer}.items() if value}
    request = urllib.request.Request(f"http://{http}/pay/{account}/{amount}", data=b"", headers=headers | (browser or {}))
    try:
        with urllib.request.urlopen(request, timeout=20) as answer:
            return answer.status, answer.read().decode().strip()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode().strip()


def check_key_scoping(cluster: Cluster) -> None:
    one, two, three = cluster.http
    assert pay(one, "ada", 500, key="1") == (200, "500")
    assert pay(two, "bob", 70, key="1") == (200, "70"), "another account"
    assert pay(three, "ada", 500, key="1") == (200, "500"), "a retry"
    assert pay(two, "ada", 9, key="1")[0] == 422, "another amount"
    assert pay(one, "ada", 500, key="1", customer="eve") == (200, "1000"), "another customer"


def check_foreign_page_cannot_pay(cluster: Cluster) -> None:
    http = cluster.http[0]
    assert pay(http, "page", 1, browser={"Origin": "https://other.example"})[0] == 403
    assert pay(http, "page", 1, browser={"Origin": "null"})[0] == 403
    assert pay(http, "page", 1, browser={"Sec-Fetch-Site": "cross-site"})[0] == 403
    assert pay(http, "page", 1, browser={"Origin": f"http://{http}"}) == (200, "1"), "the service's own page"


def check_balance_overflow(cluster: Cluster) -> None:
    assert pay(cluster.http[0], "full", 2**64 - 2)[0] == 200
    assert pay(cluster.http[1], "full", 2)[0] == 409
    assert pay(cluster.http[2], "full", 1) == (200, str(2**64 - 1))


def check_payments_during_flood(cluster: Cluster) -> None:
    """A restarted follower must reconnect while idle, unauthenticated connections flood the leader."""
    leader = json.loads(get(f"http://{cluster.admin[0]}/status"))["leader"] - 1
    follower = (leader + 1) % 3
    host, port = cluster.listen[leader].split(":")
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    held: collections.deque[socket.socket] = collections.deque()
    done, count = threading.Event(), 0

    def flood() -> None:
        nonlocal count
        # Connect in bursts. On a busy machine, every sleep lasts milliseconds, so single connections
        # would time out before they could fill the leader's pool of handshakes.
        while not done.wait(0.025):
            for source in range(1, 51):
                held.append(socket.create_connection((host, int(port)), timeout=5, source_address=(f"127.0.1.{source}", 0)))
                count += 1
            while len(held) > min(6000, files - 100):
                held.popleft().close()

    flooding = threading.Thread(target=flood)
    flooding.start()
    try:
        until("the flood has begun", lambda: count > 4000)
        cluster.stop(follower)
        cluster.start(follower)
        until("the follower listens", lambda: get(f"http://{cluster.admin[follower]}/livez"))
        for number in range(1, 51):
            paid = pay(cluster.http[follower], "flood", 1, key=str(number))
            assert paid == (200, str(number)), paid
            time.sleep(0.02)
        assert flooding.is_alive(), "the leader no longer accepts connections"
        warnings = json.loads(get(f"http://{cluster.admin[leader]}/status"))["warnings"]
        assert any("unauthenticated peers" in warning for warning in warnings), warnings
    finally:
        done.set()
        flooding.join()
        for each in held:
            each.close()


def main() -> None:
    program = os.path.abspath(sys.argv[1])
    with tempfile.TemporaryDirectory() as dir, running(program, dir) as cluster:
        check_key_scoping(cluster)
        check_foreign_page_cannot_pay(cluster)
        check_balance_overflow(cluster)
        check_payments_during_flood(cluster)


main()
