"""Runs the cluster under CPU and memory limits."""

import json
import math
import subprocess
import time
from pathlib import Path

from compose.cluster import (
    NODES,
    PROJECT_LABEL,
    inspect,
    leader,
    sh,
    start,
    status,
    step,
)
from compose.load import paying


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
