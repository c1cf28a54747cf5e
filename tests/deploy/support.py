"""Commands, waits and background threads, whose failures all end the test."""

import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

ROOT = Path(__file__).resolve().parents[2]
EXAMPLE = ROOT / "examples/deploy"
# Seconds to wait for any condition. Generous, because the machine may be busy.
DEADLINE = 300

T = TypeVar("T")
failed_threads: list[BaseException] = []
# The header that the bank's HTTP API requires, once `use_token` has been called.
AUTHORIZATION: dict[str, str] = {}


def use_token(token: str) -> None:
    AUTHORIZATION["Authorization"] = f"Bearer {token.strip()}"


def sh(script: str, seconds: int = DEADLINE) -> str:
    """Runs a script that must succeed, and returns its output."""
    with subprocess.Popen(
        ["bash", "-ec", script],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
    ) as shell:
        try:
            output, errors = shell.communicate(timeout=seconds)
        except BaseException:
            # A command that outlived the shell could recreate containers after the cleanup.
            os.killpg(shell.pid, signal.SIGKILL)
            raise
    assert shell.returncode == 0, f"exit status {shell.returncode} from:\n{script}\n{output}{errors}"
    return output


def until(what: str, find: Callable[[], T | None], seconds: int = DEADLINE) -> T:
    """Waits until `find` returns a true value."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        assert not failed_threads, failed_threads
        try:
            if found := find():
                return found
        except OSError:
            pass
        time.sleep(0.25)
    raise AssertionError(f"timed out waiting until {what}")


def background(work: Callable[[], object]) -> threading.Thread:
    def run() -> None:
        try:
            work()
        except BaseException as error:
            failed_threads.append(error)
            raise

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread


def replace_file(path: Path, content: bytes, mode: int = 0o644) -> None:
    """Updates a file atomically, because a pod may be reading it."""
    if not path.exists() or path.read_bytes() != content:
        draft = path.with_name(f".{path.name}")
        draft.write_bytes(content)
        draft.chmod(mode)
        draft.replace(path)
