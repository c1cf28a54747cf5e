"""Starts the Compose cluster, and observes its containers."""

import contextlib
import json
import os
import subprocess
import time
import urllib.error
from collections.abc import Iterator, Sequence
from typing import Any

import support
from manual import Section
from nodes import get, open_url
from support import until, use_token

NODES = ["bank-0", "bank-1", "bank-2"]
ADMIN_PORT = dict(zip(NODES, [9001, 9002, 9003]))
HTTP_PORT = dict(zip(NODES, [8081, 8082, 8083]))
PROJECT_LABEL = "label=com.docker.compose.project=bank"


def sh(script: str, seconds: int = 600) -> str:
    """Runs a script whose last command must succeed, and returns its output."""
    # Root may have no sudo, and does not need it.
    prelude = 'sudo() { "$@"; }\n' if os.geteuid() == 0 else ""
    return support.sh(f"set +e\n{prelude}{script}", seconds)


def succeeds(script: str) -> bool:
    return subprocess.run(script, shell=True, stdin=subprocess.DEVNULL, capture_output=True, check=False).returncode == 0


def procedure(name: str) -> Section:
    return Section(f"{name} with Compose")


def container(node: str) -> str:
    return f"bank-{node}-1"


def inspect(node: str) -> Any:
    return json.loads(sh(f"docker container inspect {container(node)}"))[0]


def address(node: str) -> str:
    return str(inspect(node)["NetworkSettings"]["Networks"]["bank_default"]["IPAddress"])


def status(node: str) -> Any:
    return json.loads(get(f"http://127.0.0.1:{ADMIN_PORT[node]}/status"))


def wait_until_ready(nodes: Sequence[str] = NODES) -> None:
    for node in nodes:
        url = f"http://127.0.0.1:{ADMIN_PORT[node]}/readyz"
        until(f"{node} is ready", lambda: get(url))  # noqa: B023


def leader() -> str:
    found: list[str] = []

    def has_one_leader() -> bool:
        found[:] = [node for node in NODES if status(node)["role"] == "leader"]
        return len(found) == 1

    until("there is one leader", has_one_leader)
    return found[0]


def assert_voters(*ids: int) -> None:
    def agree() -> bool:
        return all(sorted(map(int, status(node)["voters"])) == list(ids) for node in NODES)

    until(f"every node has the voters {ids}", agree)


def balances(node: str) -> dict[str, int]:
    """All balances on `node`, including every payment that was acknowledged before the call."""
    url = f"http://127.0.0.1:{HTTP_PORT[node]}"
    found: dict[str, int] = {}

    def read() -> bool:
        # A linearizable read makes the node catch up. The account does not exist.
        try:
            get(f"{url}/balance/barrier")
        except urllib.error.HTTPError as error:
            if error.code != 404:
                raise
        with open_url(f"{url}/changes", seconds=60) as events:
            for line in events:
                if line.startswith(b"data:"):
                    found.update(json.loads(line.removeprefix(b"data:")))
                    return True
        return False

    until(f"{node} lists its balances", read)
    return found


def init() -> None:
    """Forms a cluster from running nodes, which must not have done so by themselves."""
    _up, command = Section("Docker Compose", "deploy.md").blocks
    probes = [f"curl -fs http://127.0.0.1:{port}/readyz" for port in ADMIN_PORT.values()]
    assert not any(map(succeeds, probes)), "the cluster has formed without `init`"
    sh(command)
    assert not succeeds(command), "`init` has succeeded on an existing cluster"


def start() -> None:
    (generate_secret,) = Section("Start a cluster", "deploy.md").blocks
    up, _init = Section("Docker Compose", "deploy.md").blocks
    sh(generate_secret)
    secrets = sh("sudo cat cluster.secret http.secret")
    sh(generate_secret)
    assert sh("sudo cat cluster.secret http.secret") == secrets, "repeating the commands has replaced a secret"
    use_token(sh("sudo cat http.secret"))

    is_first_start = not succeeds("docker volume inspect bank_bank-0")
    sh(up, seconds=3600)
    if is_first_start:
        init()
    wait_until_ready()

    for node in NODES:
        assert sh(f"docker compose exec {node} id -u") == "10001\n"
        assert inspect(node)["HostConfig"]["ReadonlyRootfs"]


@contextlib.contextmanager
def step(name: str) -> Iterator[None]:
    started = time.monotonic()
    try:
        yield
    except BaseException:
        print(f"FAILED   {name}", flush=True)
        for node in NODES:
            logs = f"docker logs {container(node)} 2>&1 | grep -v 'receipt sent' | tail -n 30"
            print(f"--- {node}\n{sh(logs)}", flush=True)
        raise
    print(f"ok       {name} ({time.monotonic() - started:.0f} s)", flush=True)
