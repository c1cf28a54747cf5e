"""Runs a local three-node cluster of the `deploy` example for the tests in this directory."""

import contextlib
import os
import secrets
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from http.client import HTTPResponse

from support import AUTHORIZATION, until, use_token

# The nodes are on loopback, so no script that imports this module may use the environment's proxy.
urllib.request.install_opener(urllib.request.build_opener(urllib.request.ProxyHandler({})))


def open_url(url: str, data: bytes | None = None, seconds: int = 10) -> HTTPResponse:
    response: HTTPResponse = urllib.request.urlopen(urllib.request.Request(url, data, AUTHORIZATION), timeout=seconds)
    return response


def get(url: str, data: bytes | None = None) -> str:
    with open_url(url, data) as answer:
        return answer.read().decode()


def ports(count: int) -> list[str]:
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    found = [f"127.0.0.1:{each.getsockname()[1]}" for each in sockets]
    for each in sockets:
        each.close()
    return found


def create_secret(path: str) -> str:
    secret = secrets.token_hex(32)
    with open(os.open(path, os.O_CREAT | os.O_WRONLY, 0o600), "w") as file:
        file.write(f"{secret}\n")
    return secret


class Cluster:
    """The nodes' addresses and processes."""

    def __init__(self, program: str, dir: str) -> None:
        self.program, self.dir = program, dir
        found = ports(9)
        self.listen, self.admin, self.http = found[:3], found[3:6], found[6:]
        self.secret = os.path.join(dir, "secret")
        create_secret(self.secret)
        self.token_file = os.path.join(dir, "token")
        self.token = create_secret(self.token_file)
        use_token(self.token)
        self.nodes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, at: int) -> None:
        settings = {
            "SIXBELLS_DATA_DIR": os.path.join(self.dir, str(at + 1)),
            "SIXBELLS_CLUSTER": "bank-test",
            "SIXBELLS_LISTEN": self.listen[at],
            "SIXBELLS_ADMIN": self.admin[at],
            "SIXBELLS_SECRET": self.secret,
            "SIXBELLS_REPLICAS": ",".join(self.listen),
            "SIXBELLS_ADVERTISE": self.listen[at],
            "SIXBELLS_LOG": "warn,openraft=off",
            "HTTP": self.http[at],
            "HTTP_TOKEN_FILE": self.token_file,
        }
        self.nodes[at] = subprocess.Popen([self.program], env=os.environ | settings, stdout=sys.stderr)

    def wait_until_ready(self) -> None:
        until("all nodes are ready", lambda: all(get(f"http://{each}/readyz") for each in self.admin))

    def stop(self, at: int) -> None:
        node = self.nodes.pop(at)
        node.terminate()
        node.wait()


@contextlib.contextmanager
def running(program: str, dir: str) -> Iterator[Cluster]:
    cluster = Cluster(program, dir)
    try:
        for at in range(3):
            cluster.start(at)
        cluster.wait_until_ready()
        yield cluster
    finally:
        for node in cluster.nodes.values():
            node.terminate()
        for node in cluster.nodes.values():
            node.wait()
