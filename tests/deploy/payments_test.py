"""Tests the bank's payments end to end, on a local three-node cluster.

Usage: payments_test.py PROGRAM, where PROGRAM is the binary of the `deploy` example.
"""

import collections
import json
import os
import resource
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request

from nodes import Cluster, get, running
from support import AUTHORIZATION, until


def pay(
    http: str,
    account: str,
    amount: int,
    key: str | None = None,
    customer: str | None = None,
    browser: dict[str, str] | None = None,
) -> tuple[int, str]:
    headers = {name: value for name, value in {"Idempotency-Key": key, "X-Customer": customer}.items() if value}
    headers |= AUTHORIZATION | (browser or {})
    request = urllib.request.Request(f"http://{http}/pay/{account}/{amount}", data=b"", headers=headers)
    try:
        with urllib.request.urlopen(request, timeout=20) as answer:
            return answer.status, answer.read().decode().strip()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode().strip()


def check_every_path_needs_the_token(cluster: Cluster) -> None:
    def status(path: str, headers: dict[str, str]) -> int:
        data = b"" if path.startswith("/pay") else None
        try:
            with urllib.request.urlopen(urllib.request.Request(f"http://{cluster.http[0]}{path}", data, headers), timeout=20):
                return 200
        except urllib.error.HTTPError as error:
            return error.code

    for path in ["/pay/guest/1", "/balance/guest", "/", "/changes", "/metrics"]:
        assert status(path, {}) == 401, path
        for wrong in ["", cluster.token[:-1], cluster.token[:-1] + "x", cluster.token + "0"]:
            assert status(path, {"Authorization": f"Bearer {wrong}"}) == 401, path
            assert status(f"{path}?token={wrong}", {}) == 401, path
        assert status(path, AUTHORIZATION) == 200, path
        assert status(f"{path}?token={cluster.token}", {}) == 200, path
    assert get(f"http://{cluster.http[0]}/balance/guest") == "2\n"


def check_no_start_without_a_token(program: str, dir: str) -> None:
    node = {"SIXBELLS_DATA_DIR": f"{dir}/alone", "SIXBELLS_NODE": "1", "SIXBELLS_PEERS": "1=127.0.0.1:0", "HTTP": "127.0.0.1:0"}
    for token in [{}, {"HTTP_TOKEN_FILE": os.devnull}]:
        refused = subprocess.run([program], env=node | token, capture_output=True, text=True, timeout=60, check=False)
        assert refused.returncode == 1 and "HTTP_TOKEN_FILE" in refused.stdout + refused.stderr, refused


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
        check_no_start_without_a_token(program, dir)
        check_every_path_needs_the_token(cluster)
        check_key_scoping(cluster)
        check_foreign_page_cannot_pay(cluster)
        check_balance_overflow(cluster)
        check_payments_during_flood(cluster)


main()
