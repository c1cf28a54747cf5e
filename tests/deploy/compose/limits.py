"""Runs the cluster under memory limits: one that the sizing rule gives, and one that it outgrows."""

import contextlib
import json
import math
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from compose.cluster import (
    ADMIN_PORT,
    NODES,
    PROJECT_LABEL,
    container,
    inspect,
    leader,
    procedure,
    sh,
    start,
    status,
    step,
    wait_until_ready,
)
from compose.load import Load, paying
from compose.scenarios import replace_a_volume
from nodes import get
from support import background, until

PAYMENTS_PER_SECOND = 100
# More than the 4,096 writes that a node accepts at once.
BURST_CALLERS = 6_000
PAYMENTS_PER_CALLER = 5
# The allowance for each HTTP connection of the example's own server.
CONNECTION_KIB = 25


def start_with_limits(cpus: float, memory_mib: int) -> None:
    limits = {"cpus": cpus, "mem_limit": f"{memory_mib}m", "memswap_limit": f"{memory_mib}m"}
    Path("compose.override.yaml").write_text(json.dumps({"services": dict.fromkeys(NODES, limits)}))

    with step(f"start with {cpus} CPUs and {memory_mib} MiB per node"):
        start()
        for node in NODES:
            applied = inspect(node)["HostConfig"]
            assert (applied["NanoCpus"], applied["Memory"]) == (cpus * 1e9, memory_mib * 2**20)


@contextlib.contextmanager
def memory_kills() -> Iterator[list[str]]:
    """Collects the nodes that the kernel kills. A container's own flag does not survive its restart."""
    service = '{{index .Actor.Attributes "com.docker.compose.service"}}'
    watch = ["docker", "events", "--filter", PROJECT_LABEL, "--filter", "event=oom", "--format", service]
    killed: list[str] = []

    with subprocess.Popen(watch, stdout=subprocess.PIPE, text=True) as events:

        def collect() -> None:
            while events.stdout and (line := events.stdout.readline()):
                killed.append(line.strip())

        collector = background(collect)
        try:
            yield killed
        finally:
            events.terminate()
            collector.join()


def peak_memory_mib(node: str) -> int:
    return int(sh(f"docker compose exec {node} grep VmHWM /proc/1/status").split()[1]) // 1024


def back_up(load: Load) -> None:
    acknowledged = set(load.acknowledged[:])
    commands, _restore = procedure("Back up and restore").blocks
    print_state = "cat > /tmp/backup && sixbells inspect /tmp/backup --state && rm /tmp/backup"
    state = sh(f"{commands}docker compose exec -T bank-0 sh -c '{print_state}' < $backup")
    assert acknowledged <= json.loads(state)["balances"].keys()


def exceed_the_capacity(load: Load) -> None:
    # Add the connections' share only now, so that it cannot hide an error in the rest of the rule.
    for node in NODES:
        limit = inspect(node)["HostConfig"]["Memory"] + BURST_CALLERS * CONNECTION_KIB * 1024
        sh(f"docker update --memory {limit} --memory-swap {limit} {container(node)}")

    statuses = load.burst(leader(), BURST_CALLERS, PAYMENTS_PER_CALLER)
    print(f"         responses: {dict(statuses)}", flush=True)
    assert statuses[200] and statuses[503], "the cluster must serve some payments, and reject the others"


def restart_one_by_one(load: Load) -> None:
    for node in NODES:
        sh(f"docker compose restart {node}")
        wait_until_ready()


# Spread evenly over the run. Those that need the most memory come when the state is largest.
EVENTS = [back_up, restart_one_by_one, back_up, replace_a_volume, back_up, exceed_the_capacity]


def run_with_limits(seconds: int) -> None:
    # The sizing rule of docs/deploy.md: 176 MiB plus four times the state. The state is `keys_max`
    # idempotency keys of about 160 bytes, and an account of about 100 bytes for each payment.
    payments = seconds * PAYMENTS_PER_SECOND + BURST_CALLERS * PAYMENTS_PER_CALLER
    start_with_limits(cpus=0.25, memory_mib=176 + math.ceil(4 * (100_000 * 160 + payments * 100) / 2**20))

    started = time.monotonic()
    with memory_kills() as killed, paying(clients=8, per_second=PAYMENTS_PER_SECOND) as load:
        for number, event in enumerate(EVENTS, 1):
            time.sleep(max(0, started + seconds * number / len(EVENTS) - time.monotonic()))
            with step(event.__name__.replace("_", " ")):
                # A restart resets both the peak and the count, so look before the event too.
                assert_no_crash(killed)
                event(load)
                load.verify()
                assert_no_crash(killed)
    print(f"{load.mark()} payments acknowledged; failed attempts: {dict(load.errors)}")


def assert_no_crash(killed: list[str]) -> None:
    assert not killed, f"killed for memory: {killed}"
    assert not any(inspect(node)["RestartCount"] for node in NODES), "a node has exited"
    peaks = [peak_memory_mib(node) for node in NODES]
    snapshots = [status(node)["snapshot"] for node in NODES]
    print(f"         peak MiB {peaks}, snapshots {snapshots}, term {status(leader())['term']}", flush=True)


def outgrow_the_memory() -> None:
    start_with_limits(cpus=1, memory_mib=256)

    def warns(node: str) -> bool:
        metrics = get(f"http://127.0.0.1:{ADMIN_PORT[node]}/metrics").splitlines()
        return any(line.startswith("sixbells_memory_low") and line.endswith(" 1") for line in metrics)

    with memory_kills() as killed, paying(clients=8, per_second=PAYMENTS_PER_SECOND, name_bytes=2_000) as load:
        with step("grow the state until a node warns"):
            load.wait_for_progress()
            until("a node warns, or is killed", lambda: killed or any(map(warns, NODES)), seconds=1800)
            assert not killed, f"{killed} was killed without a warning, after {load.mark()} payments"
            assert "low-memory" in sh("docker compose exec bank-0 sixbells why || true")
            warned_at = load.mark()

        with step("grow the state until a node is killed"):
            until("a node is killed", lambda: killed, seconds=1800)
            print(f"         warned after {warned_at} payments, killed after {load.mark()}", flush=True)

        with step("raise the limit, as the warning advises"):
            start_with_limits(cpus=1, memory_mib=1024)
            load.wait_for_progress()
            # All balances together would exceed the limit on an answer's size, so read a backup.
            back_up(load)
