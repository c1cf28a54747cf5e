"""Commands, waits and background threads, whose failures all end the test."""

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


def sh(script: str) -> str:
    """Runs a script that must succeed, and returns its output."""
    command = ["bash", "-ec", script]
    done = subprocess.run(command, input="", capture_output=True, text=True, timeout=DEADLINE, check=False)
    assert done.returncode == 0, f"exit status {done.returncode} from:\n{script}\n{done.stdout}{done.stderr}"
    return done.stdout


def until(what: str, find: Callable[[], T | None]) -> T:
    """Waits until `find` returns a true value."""
    deadline = time.monotonic() + DEADLINE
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
