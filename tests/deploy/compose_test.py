"""Runs the manual's Docker Compose procedures, and container faults, under a load of payments.

The commands come from docs/deploy.md and docs/containers.md. They run in a temporary copy of the
repository, so they never see your secret or `.env`. They name the `bank` project, its volumes and
its ports, so the test is skipped if any of those is in use.

The test pulls no images. It needs Python 3.11, and the Dockerfile's base images or those that
BUILD_IMAGE and RUNTIME_IMAGE name.
"""

import argparse
import collections
import contextlib
import itertools
import json
import math
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import support
from manual import Section
from nodes import get
from support import ROOT, until

NODES = ["bank-0", "bank-1", "bank-2"]
ADMIN_PORT = dict(zip(NODES, [9001, 9002, 9003]))
HTTP_PORT = dict(zip(NODES, [8081, 8082, 8083]))
IMAGES = [f"bank-{node}" for node in NODES]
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
        with urllib.request.urlopen(f"{url}/changes", timeout=60) as events:
            for line in events:
                if line.startswith(b"data:"):
                    found.update(json.loads(line.removeprefix(b"data:")))
                    return True
        return False

    until(f"{node} lists its balances", read)
    return found


class Load:
    """Clients that pay 1 into a new account each time, so that a balance counts a payment's effects."""

    def __init__(self, clients: int, per_second: int) -> None:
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
            account = f"{client}-{number}"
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
        while not self.stopped.is_set():
            connection = next(rotation)
            try:
                connection.request("POST", f"/pay/{account}/1", headers={"Idempotency-Key": "1"})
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
def paying(clients: int, per_second: int) -> Iterator[Load]:
    load = Load(clients, per_second)
    for thread in load.threads:
        thread.start()
    try:
        yield load
    finally:
        load.stopped.set()
        for thread in load.threads:
            thread.join()


def start() -> None:
    (generate_secret,) = Section("Start a cluster", "deploy.md").blocks
    (up,) = Section("Docker Compose", "deploy.md").blocks
    sh(generate_secret)
    sh(up, seconds=3600)
    wait_until_ready()

    for node in NODES:
        assert sh(f"docker compose exec {node} id -u") == "10001\n"
        assert inspect(node)["HostConfig"]["ReadonlyRootfs"]


def upgrade(load: Load) -> None:
    """Upgrades to a version with a bug, which `skip_a_command` triggers."""
    source = Path("bank.rs")
    before, arm, after = source.read_text().partition("Command::Pay { account, amount } => {\n")
    assert arm, "bank.rs has changed; update the injected bug"
    source.write_text(f'{before}{arm}assert_ne!(account, "poison");\n{after}')
    # As in a release archive, the new source is older than the cached build.
    os.utime(source, (1e9, 1e9))

    # A panic that the leader catches needs no skip.
    template = source.with_name("compose.yaml")
    template.write_text(template.read_text().replace('CATCH_PANICS: "true"', 'CATCH_PANICS: "false"'))

    def programs() -> set[str]:
        return {sh(f"docker compose exec {node} sha256sum /usr/local/bin/bank") for node in NODES}

    old = programs()
    (commands,) = procedure("Upgrade").blocks
    sh(commands, seconds=3600)
    assert old.isdisjoint(programs()), "a node still runs the old version"


def survive_leader_fault(load: Load, inject: str, heal: str) -> None:
    node = leader()
    sh(inject.format(container=container(node), node=node))
    load.verify([other for other in NODES if other != node])
    sh(heal.format(container=container(node), node=node))


def kill_the_leader(load: Load) -> None:
    survive_leader_fault(load, "docker kill {container}", "docker start {container}")


def pause_the_leader(load: Load) -> None:
    survive_leader_fault(load, "docker pause {container}", "docker unpause {container}")


def disconnect_the_leader(load: Load) -> None:
    survive_leader_fault(
        load,
        "docker network disconnect bank_default {container}",
        "docker network connect --alias {node} bank_default {container}",
    )


def swap_addresses(nodes: Sequence[str]) -> None:
    old = {node: address(node) for node in nodes}
    sh(f"docker compose rm --stop --force {' '.join(nodes)}")

    # Docker assigns the lowest free address, so the order of the starts decides who gets which.
    lowest, *others = sorted(nodes, key=lambda node: socket.inet_aton(old[node]))
    for node in [*others, lowest]:
        sh(f"docker compose up -d {node}")

    new = {node: address(node) for node in nodes}
    swapped = set(new.values()) == set(old.values()) and all(new[node] != old[node] for node in nodes)
    assert swapped, f"the addresses were {old}, and are {new}"


def swap_all_addresses(load: Load) -> None:
    swap_addresses(NODES)


def swap_the_addresses_of_the_followers(load: Load) -> None:
    """The leader keeps running, so it must not rely on addresses that it resolved earlier."""
    survivor = leader()
    swap_addresses([node for node in NODES if node != survivor])


def start_without_bank_2() -> None:
    sh("docker compose up -d --wait bank-0 bank-1")
    assert succeeds("docker compose exec bank-0 getent hosts bank-1")
    assert not succeeds("docker compose exec bank-0 getent hosts bank-2")


def restart_while_a_name_does_not_resolve(load: Load) -> None:
    sh("docker compose down")
    start_without_bank_2()
    load.verify(["bank-0", "bank-1"])
    sh("docker compose up -d --wait")


def replace_a_volume(load: Load) -> None:
    (commands,) = procedure("Replace a volume").blocks
    sh(commands)
    assert_voters(1, 3, 102)


def back_up_and_restore(load: Load) -> None:
    back_up, restore = procedure("Back up and restore").blocks
    before_backup = load.mark()
    sh(back_up)
    (backup,) = Path().glob("*.backup")
    load.verify()

    sh(f"backup={backup}\n{restore}")
    assert_voters(1, 2, 3)
    load.write_off(since=before_backup)


def skip_a_command(load: Load) -> None:
    section = procedure("Skip a command")
    (commands,) = section.blocks
    logs = section.inline("docker compose logs")
    setting = re.compile(r"SIXBELLS_SKIP=([\w.@-]*\w)")

    def has_no_backlog(node: str) -> bool:
        if setting.search(sh(f"{logs} {node}")):
            return True
        current = status(node)
        return bool(current["applied"] == current["committed"])

    # The node may stop before it responds.
    with contextlib.suppress(OSError):
        get(f"http://127.0.0.1:{HTTP_PORT[leader()]}/pay/poison/1", data=b"")
    until("a node has panicked", lambda: setting.search(sh(logs)))
    until("no member has a backlog", lambda: all(map(has_no_backlog, NODES)))

    (value,) = set(setting.findall(sh(logs)))
    sh(commands.replace("VALUE", value))
    assert "poison" not in balances("bank-0")


def force_a_recovery(load: Load) -> None:
    section = procedure("Force a recovery")
    (commands,) = section.blocks

    # Make the survivor miss some payments before the other nodes are lost.
    on_survivor = load.mark()
    load.verify()
    sh("docker compose stop bank-0")
    load.verify(["bank-1", "bank-2"])
    sh("docker compose kill bank-1 bank-2 && docker compose start bank-0")

    sh(section.inline("docker compose rm"))
    values: list[str] = []

    def shows_a_value() -> bool:
        # `why` exits with 1 when it finds a problem.
        diagnosis = sh(section.inline("docker compose exec") + " || true")
        values[:] = re.findall(r"SIXBELLS_RECOVER=([\d,]+@\d+\.\d+)", diagnosis)
        return bool(values)

    until("`sixbells why` shows a recovery setting", shows_a_value)
    sh(commands.replace("VALUE", values[0]))
    assert sh("tar tf survivor.tar").count("\n") > 1, "the copy of the survivor's data is empty"
    assert_voters(1, 102, 103)
    load.write_off(since=on_survivor)


def form_while_a_name_does_not_resolve(load: Load) -> None:
    sh("docker compose down --volumes")
    start_without_bank_2()
    load.written_off.update(load.acknowledged[:])
    sh("docker compose up -d --wait")
    assert_voters(1, 2, 3)


# Each scenario starts from the cluster that the previous one leaves.
SCENARIOS = [
    upgrade,
    kill_the_leader,
    pause_the_leader,
    disconnect_the_leader,
    swap_all_addresses,
    swap_the_addresses_of_the_followers,
    restart_while_a_name_does_not_resolve,
    replace_a_volume,
    back_up_and_restore,
    skip_a_command,
    force_a_recovery,
    form_while_a_name_does_not_resolve,
]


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


def run_scenarios() -> None:
    with step("start"):
        start()

    with paying(clients=4, per_second=20) as load:
        for scenario in SCENARIOS:
            with step(scenario.__name__.replace("_", " ")):
                load.wait_for_progress()
                scenario(load)
                load.verify()
    print(f"{load.mark()} payments acknowledged; failed attempts: {dict(load.errors)}")


def run_with_limits(seconds: int) -> None:
    per_second = 100
    # The sizing rule of docs/deploy.md: 128 MiB plus three times the state. The state is `keys_max`
    # idempotency keys of about 160 bytes, and an account of about 100 bytes for each payment.
    memory = 128 + math.ceil(3 * (100_000 * 160 + seconds * per_second * 100) / 2**20)
    limits = {"cpus": 0.25, "mem_limit": f"{memory}m", "memswap_limit": f"{memory}m"}
    Path("compose.override.yaml").write_text(json.dumps({"services": dict.fromkeys(NODES, limits)}))

    with step(f"start with a quarter of a CPU and {memory} MiB per node"):
        start()
        for node in NODES:
            applied = inspect(node)["HostConfig"]
            assert (applied["NanoCpus"], applied["Memory"]) == (250_000_000, memory * 2**20)

    first_term = status(leader())["term"]
    # The engine keeps only its latest events, and a restart resets a container's OOM flag.
    watch = ["docker", "events", "--filter", PROJECT_LABEL, "--filter", "event=oom"]
    with step(f"{seconds} s of payments"), subprocess.Popen(watch, stdout=subprocess.PIPE, text=True) as events:
        try:
            with paying(clients=8, per_second=per_second) as load:
                time.sleep(seconds)
                load.verify()
        finally:
            events.terminate()
        oom_events = len(events.communicate()[0].splitlines())
        restarts = sum(inspect(node)["RestartCount"] for node in NODES)

        print(f"{load.mark()} payments acknowledged; failed attempts: {dict(load.errors)}")
        print(f"{status(leader())['term'] - first_term} elections, {restarts} restarts, {oom_events} OOM events")
        for node in NODES:
            peak_kib = int(sh(f"docker compose exec {node} grep VmHWM /proc/1/status").split()[1])
            print(f"{node}: peak resident memory {peak_kib / 1024:.0f} MiB, snapshot {status(node)['snapshot']}")
        assert (restarts, oom_events) == (0, 0)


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
    parser.add_argument("--limits", type=int, metavar="SECONDS", help="only run the load, under CPU and memory limits")
    seconds = parser.parse_args().limits

    # These could redirect the manual's commands to another project, or change the nodes' settings.
    for name in list(os.environ):
        if re.fullmatch(r"COMPOSE_(PROJECT_NAME|FILE|ENV_FILES|DISABLE_ENV_FILE)|SIXBELLS_.*", name):
            del os.environ[name]
    os.environ["no_proxy"] = f"127.0.0.1,{os.environ.get('no_proxy', '')}"

    if reason := reason_to_skip(needs_limits=seconds is not None):
        print(f"skipped  Compose procedures: {reason}")
        return

    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with temporary_project():
        if seconds is None:
            run_scenarios()
        else:
            run_with_limits(seconds)


main()
