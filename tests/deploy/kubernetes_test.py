"""Runs the manual's Kubernetes procedures on the example's manifests, under a load of payments.

It needs root, Python 3.11, iproute2, etcd, kube-apiserver, kube-controller-manager and kubectl
(conda-forge has `etcd`, `kubernetes-server` and `kubernetes-client`). Everything runs in private
network, mount and PID namespaces, which end with the test. It never reads your kubeconfig.
"""

import argparse
import itertools
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from k8s.control_plane import ControlPlane
from k8s.sandbox import BRIDGE_ADDRESS, create_network
from k8s.scenarios import SCENARIOS, Bank
from support import EXAMPLE


def run_scenarios(names: list[str]) -> None:
    create_network()
    bank = Bank(ControlPlane(BRIDGE_ADDRESS))
    print("ok       first start", flush=True)

    for scenario in SCENARIOS:
        if scenario.__name__ not in names:
            continue
        started = time.monotonic()
        load = bank.load
        failed_before = len(load.failed_writes)

        scenario(bank)
        bank.settle()
        bank.load.check()

        times = [started] + [at for at in load.acknowledged_at if at > started]
        pause = max(later - earlier for earlier, later in itertools.pairwise(times))
        writes = f"{len(times) - 1} writes, {len(load.failed_writes) - failed_before} failed, longest pause {pause:.1f} s"
        print(f"ok       {scenario.__name__} ({time.monotonic() - started:.0f} s): {writes}", flush=True)


def run_in_namespaces(build: Path, names: list[str]) -> None:
    os.umask(0o022)
    # The nodes refuse a data directory on tmpfs, which /tmp often is.
    work = Path(tempfile.mkdtemp(prefix="sixbells-kubernetes-", dir="/var/tmp"))
    for name in ["containers", "etc", "images/bank", "logs"]:
        (work / name).mkdir(parents=True)
    shutil.copy(build / "examples/deploy", work / "images/bank/bank")
    shutil.copy(build / "sixbells", work / "images/bank")
    for file in [build / "sixbells-checker", *EXAMPLE.glob("*.yaml")]:
        shutil.copy(file, work)

    # The priority stands in for the pods' CPU requests. Without it, builds can starve the nodes until writes time out.
    unshare = ["nice", "-n", "-10", "unshare", "--net", "--mount-proc", "--pid", "--fork", "--kill-child"]
    inner = [sys.executable, "-B", "-c", f"import kubernetes_test; kubernetes_test.run_scenarios({names})"]
    env = {"PATH": os.environ["PATH"], "HOME": str(work), "PYTHONPATH": str(Path(__file__).resolve().parent)}
    if subprocess.run(unshare + inner, cwd=work, env=env, stdin=subprocess.DEVNULL, check=False).returncode:
        sys.exit(f"FAILED   the logs, volumes and histories are in {work}")
    shutil.rmtree(work)


def main() -> None:
    names = [scenario.__name__ for scenario in SCENARIOS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("build", type=Path, help="the build of `.ci/long kubernetes`, such as target/debug")
    parser.add_argument("--only", nargs="+", choices=names, default=names, metavar="SCENARIO", help=", ".join(names))
    arguments = parser.parse_args()

    # An exception kills `unshare`, and with it every process of the test.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    run_in_namespaces(arguments.build, arguments.only)


if __name__ == "__main__":
    main()
