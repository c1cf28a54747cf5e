"""Runs the example cluster with members of two architectures.

Usage: mixed_test.py NATIVE_BUILD_DIR 'COMMAND THAT RUNS THE OTHER BUILD OF THE EXAMPLE'
"""

import contextlib
import json
import shlex
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

NATIVE, FOREIGN = [f"{sys.argv[1]}/examples/cluster"], shlex.split(sys.argv[2])
NODES = (1, 2, 3)
RPC, ADMIN, HTTP = ({node: f"127.0.0.1:{base + node}" for node in NODES} for base in (3740, 3750, 3760))
written: list[str] = []


def request(node: int, path: str, value: str | None = None) -> str:
    data, method = (value.encode(), "PUT") if value else (None, "GET")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(urllib.request.Request(f"http://{HTTP[node]}/{path}", data, method=method), timeout=30) as reply:
        return str(reply.read().decode().strip())


def until(description: str, condition: Callable[[int], object]) -> None:
    """Waits until the condition has held for each node."""
    deadline = time.monotonic() + 300
    pending = list(NODES)
    while pending:
        assert time.monotonic() < deadline, f"timed out on node {pending[0]}: {description}"
        with contextlib.suppress(OSError):
            if condition(pending[0]):
                pending.pop(0)
        time.sleep(0.2)


def sixbells(*arguments: object) -> None:
    subprocess.run([f"{sys.argv[1]}/sixbells", *map(str, arguments)], check=True, stdout=subprocess.DEVNULL)


def write(node: int) -> bool:
    key = f"key-{len(written)}"
    request(node, f"kv/{key}", key)
    written.append(key)
    return True


@contextlib.contextmanager
def cluster(data: Path, foreign: int) -> Iterator[None]:
    """Starts the nodes, checks that each has the writes so far, and kills them at the end."""
    with contextlib.ExitStack() as cleanup:
        for node in NODES:
            options = [f"--id={node}", "--cluster=mixed", f"--dir={data}/{node}", f"--http={HTTP[node]}"]
            options += [f"--admin={ADMIN[node]}", *(f"--peer={peer}={addr}" for peer, addr in RPC.items())]
            command = [*(FOREIGN if node == foreign else NATIVE), "node", *options]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
            cleanup.callback(cleanup.enter_context(process).kill)
        until("the writes are there", lambda node: all(request(node, f"kv/{key}") == key for key in written))
        until("a write succeeds", write)
        yield


def hashes_agree(node: int) -> object:
    request(node, "kv/filler", "a hash is taken at the first entry of each minute")
    status = json.loads(request(node, "status"))
    assert not status["fault"], status["fault"]
    return status["agreed"]


def back_up(node: int, into: Path) -> None:
    """Lets `node` write a backup, and stages it for the same node of a new cluster."""
    sixbells("--at", RPC[node], "members", "transfer", node)
    sixbells("--at", RPC[node], "backup", f"{into}.backup")
    sixbells("restore", f"{into}.backup", "--data-dir", into / str(node))


with tempfile.TemporaryDirectory() as directory:
    work = Path(directory)
    with cluster(work / "first", foreign=3):
        until("the state hashes agree", hashes_agree)
        for addr in RPC.values():
            sixbells("--at", addr, "snapshot")
        until("a write follows the snapshot", write)
    print("the state hashes agree")

    with cluster(work / "first", foreign=1):
        print("each architecture opens the other's data directory")
        back_up(1, work / "second")
    with cluster(work / "second", foreign=3):
        back_up(1, work / "third")
    with cluster(work / "third", foreign=1):
        print("each architecture restores the other's backup")
