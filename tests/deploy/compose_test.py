"""Runs the manual's Docker Compose procedures, and container faults, under a load of payments.

The commands come from docs/deploy.md and docs/containers.md. They run in a temporary copy of the
repository, so they never see your secret or `.env`. They name the `bank` project, its volumes and
its ports, so the test is skipped if any of those is in use.

The test pulls no images. It needs Python 3.11, and the Dockerfile's base images or those that
BUILD_IMAGE and RUNTIME_IMAGE name.
"""

import argparse
import contextlib
import os
import re
import shutil
import signal
import socket
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from compose.cluster import (
    ADMIN_PORT,
    HTTP_PORT,
    PROJECT_LABEL,
    sh,
    succeeds,
)
from compose.limits import outgrow_the_memory, run_with_limits
from compose.scenarios import run_scenarios
from support import ROOT


def reason_to_skip(needs_limits: bool) -> str | None:
    if not succeeds("docker info"):
        return "no Docker engine"
    for tool in ["docker compose version", "curl --version", "openssl version", "git --version"]:
        if not succeeds(tool):
            return f"`{tool}` failed"
    if os.geteuid() != 0 and not succeeds("sudo -n true"):
        return "changing the secret's owner needs sudo without a password"
    if needs_limits and sh("docker info --format '{{.CPUCfsQuota}} {{.MemoryLimit}}'") != "true true\n":
        return "the engine does not support CPU and memory limits"

    dockerfile = (ROOT / "examples/deploy/Dockerfile").read_text()
    for name, default in re.findall(r"^ARG (\w+_IMAGE)=(.*)", dockerfile, re.MULTILINE):
        image = os.environ.get(name, default)
        if not succeeds(f"docker image inspect {image}"):
            return f"no base image; run `docker pull {image}`, or set {name}"

    # Compose would also adopt volumes and networks that have its names but not its label.
    for listing in [
        f"container ls --all --filter {PROJECT_LABEL}",
        "container ls --all --filter name=^bank-bank-",
        "volume ls --filter name=^bank_",
        "network ls --filter name=^bank_",
        "image ls --filter 'reference=bank-bank-*'",
    ]:
        if sh(f"docker {listing} --quiet"):
            return f"the `bank` project exists, and the test would destroy it; see `docker {listing}`"
    for port in [*ADMIN_PORT.values(), *HTTP_PORT.values()]:
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            return f"port {port} is in use"
    return None


@contextlib.contextmanager
def temporary_project() -> Iterator[None]:
    """Enters `examples/deploy` in a copy of the repository. Afterwards, removes all that Compose made."""
    files = sh(f"git -C '{ROOT}' ls-files -z --cached --others --exclude-standard").split("\0")
    with tempfile.TemporaryDirectory() as copy:
        for name in files:
            # Without the manual and the scripts, an edit to them does not invalidate the build cache.
            is_needed = not name.endswith((".md", ".py", ".override.yaml")) and not name.startswith(".ci/")
            if is_needed and (ROOT / name).is_file():
                Path(copy, name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(ROOT / name, Path(copy, name))

        os.chdir(Path(copy, "examples/deploy"))
        try:
            yield
        finally:
            sh("docker compose down --volumes --remove-orphans --timeout 0")
            # The label also finds the images that lost their tags in the upgrade.
            sh(f"docker image ls --quiet --filter {PROJECT_LABEL} | sort -u | xargs -r docker image rm --force")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    instead = parser.add_mutually_exclusive_group()
    instead.add_argument("--limits", type=int, metavar="SECONDS", help="run with the memory that the sizing rule gives")
    instead.add_argument("--low-memory", action="store_true", help="outgrow a memory limit, and expect a warning first")
    arguments = parser.parse_args()
    seconds = arguments.limits

    # These could redirect the manual's commands to another project, or change the nodes' settings.
    for name in list(os.environ):
        if re.fullmatch(r"COMPOSE_(PROJECT_NAME|FILE|ENV_FILES|DISABLE_ENV_FILE)|SIXBELLS_.*", name):
            del os.environ[name]
    os.environ["no_proxy"] = f"127.0.0.1,{os.environ.get('no_proxy', '')}"

    if reason := reason_to_skip(needs_limits=seconds is not None or arguments.low_memory):
        print(f"skipped  Compose procedures: {reason}")
        return

    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with temporary_project():
        if arguments.low_memory:
            outgrow_the_memory()
        elif seconds is None:
            run_scenarios()
        else:
            run_with_limits(seconds)


main()
