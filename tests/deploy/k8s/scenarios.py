"""The scenarios. Each starts and ends with three healthy pods, so that it can also run alone."""

import contextlib
import json
import re
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.error import HTTPError

from k8s.control_plane import CORE, ControlPlane, Object
from k8s.kubectl import run
from k8s.kubelet import Kubelet, PodWorker
from k8s.load import Load, request
from manual import Section
from support import until, use_token

MANIFEST = Path("kubernetes.yaml")
# Longer than a rollout waits between two pods.
STALL_SECONDS = 20
UPGRADE_FIRST, UPGRADE_OTHERS, UPGRADE_ALL_AT_ONCE = Section("Upgrade").blocks


class Bank:
    """The deployed cluster, and its clients."""

    def __init__(self, api: ControlPlane) -> None:
        self.api = api
        self.kubelet = Kubelet(api)
        run(Section("Start a cluster", "deploy.md").blocks[0])
        use_token(Path("http.secret").read_text())
        apply, init = Section("Kubernetes", "deploy.md").blocks
        run(apply)
        # `init` and the founders must reach the pods through the Service before they are ready.
        until("the pods have names", lambda: [service for service, _ in api.endpoints()] == ["bank"] * 3)
        run(init)
        assert run("kubectl exec bank-0 -- sixbells init >&2 || echo refused") == "refused\n"
        self.load = Load(api, "first")
        self.settle()
        assert self.voters() == {1, 2, 3}

    def pod(self, name: str) -> PodWorker:
        """The latest pod with this name."""
        return [pod for pod in list(self.kubelet.workers.values()) if pod.name == name][-1]

    def successor(self, old: PodWorker) -> PodWorker:
        until(f"{old.name} is recreated", lambda: self.pod(old.name) is not old)
        return self.pod(old.name)

    def is_ready(self, name: str) -> bool:
        return self.pod(name).reported == ("Running", True, True) and not self.pod(name).is_deleted()

    def status(self, name: str) -> Object:
        with urllib.request.urlopen(f"http://{self.pod(name).sandbox.address}:9001/status", timeout=30) as response:
            return dict(json.load(response))

    def voters(self) -> set[int]:
        return set(map(int, self.status("bank-0")["voters"]))

    def settle(self) -> None:
        """Waits until the pods are up to date and ready, and are exactly the voters."""
        wanted = json.loads(run("kubectl get statefulset bank -o json"))
        names = [f"bank-{ordinal}" for ordinal in range(wanted["spec"]["replicas"])]

        def is_settled() -> bool:
            status = self.api.stateful_sets.items["bank"]["status"]
            return (
                status["observedGeneration"] == wanted["metadata"]["generation"]
                and all(status.get(count) == len(names) for count in ["replicas", "updatedReplicas", "readyReplicas"])
                and all(map(self.is_ready, names))
                and self.voters() == {self.status(name)["id"] for name in names}
            )

        until("the cluster has settled", is_settled)
        self.load.wait_for_writes()

    @contextlib.contextmanager
    def no_failed_write(self) -> Iterator[None]:
        before = len(self.load.failed_writes)
        yield
        self.settle()
        assert not self.load.failed_writes[before:], self.load.failed_writes[before:]

    def take_down(self, name: str) -> None:
        self.kubelet.down.add(name)
        until(f"{name} is down", lambda: not self.is_ready(name))

    def balance(self) -> int:
        return until("the balance can be read", self.load.balance)

    def assert_stalled(self, stalled: PodWorker, untouched: list[PodWorker]) -> None:
        time.sleep(STALL_SECONDS)
        self.load.wait_for_writes()
        assert not self.is_ready(stalled.name), f"{stalled.name} is ready"
        assert not any(pod.is_deleted() for pod in untouched), "the rollout has continued"

    def assert_rolled_back(self, kept: int, next_account: str) -> None:
        """Requires a loss, which shows that the checker works, but not of the first `kept` payments."""
        self.settle()
        self.load.stop()
        self.load.check(linearizable=False)
        # Each payment returns the new balance, so a repeated balance marks a lost payment.
        repeated = {balance for balance, count in Counter(self.load.balances).items() if count > 1}
        assert min(repeated) > kept, f"payment {min(repeated)} was lost, but {kept} had to be kept"
        self.load = Load(self.api, next_account)


def edit_manifest(pattern: str, replacement: str) -> None:
    text, count = re.subn(pattern, replacement, MANIFEST.read_text())
    assert count == 1, f"{pattern} occurs {count} times"
    MANIFEST.write_text(text)


def set_image(tag: str) -> None:
    Path("images", f"bank:{tag}").symlink_to("bank")
    edit_manifest(r"&image \S+", f"&image bank:{tag}")


@contextlib.contextmanager
def mistake(pattern: str, replacement: str) -> Iterator[None]:
    correct = MANIFEST.read_text()
    edit_manifest(pattern, replacement)
    yield
    MANIFEST.write_text(correct)


def stall_on_a_refused_build(bank: Bank) -> PodWorker:
    """Starts an upgrade that cannot pass its first pod, and returns that pod."""
    # This build has another cluster name, so the library refuses to open the data directory.
    run("""
        rm -rf images/refused && cp -al images/bank images/refused && cd images/refused && mv bank real
        printf '#!/bin/sh\\nSIXBELLS_CLUSTER=other exec real' > bank && chmod +x bank
    """)
    first = bank.pod("bank-2")
    with mistake(r"&image \S+", "&image refused"):
        run(UPGRADE_FIRST)
        stalled = bank.successor(first)
        until("the build refuses to start", lambda: stalled.failures)
        assert '"other"' in stalled.log.read_text()
        assert run(UPGRADE_OTHERS.replace("10m", "5s") + "echo $?").endswith("1\n"), "the upgrade has continued"
    return stalled


def delete_outdated_unready_pods(bank: Bank) -> None:
    """Does what the controller does from Kubernetes 1.37 on, however many pods are unavailable."""
    stateful_set = json.loads(run("kubectl get statefulset bank -o json"))
    partition = stateful_set["spec"]["updateStrategy"]["rollingUpdate"]["partition"]
    for ordinal in range(partition, stateful_set["spec"]["replicas"]):
        pod = bank.pod(f"bank-{ordinal}")
        revision = pod.pod["metadata"]["labels"]["controller-revision-hash"]
        if revision != stateful_set["status"]["updateRevision"] and not bank.is_ready(pod.name):
            run(f"kubectl delete pod {pod.name}")


def rollout(bank: Bank) -> None:
    voters = bank.voters()
    with bank.no_failed_write():
        set_image("rollout")
        run(UPGRADE_FIRST + UPGRADE_OTHERS)
    assert bank.pod("bank-0").pod["spec"]["containers"][0]["image"] == "bank:rollout"
    assert bank.voters() == voters


def rollout_with_a_pod_down(bank: Bank) -> None:
    bank.take_down("bank-0")
    bank.load.wait_for_writes()
    first = bank.pod("bank-2")
    with bank.no_failed_write():
        set_image("pod-down")
        run(UPGRADE_FIRST)
        until("the hook waits", lambda: "a majority only with this node" in first.log.read_text())
        bank.load.wait_for_writes(50)
        assert bank.pod("bank-2") is first
        bank.kubelet.down.clear()
        run(UPGRADE_OTHERS)


def refused_build(bank: Bank) -> None:
    others = [bank.pod("bank-0"), bank.pod("bank-1")]
    with bank.no_failed_write():
        bank.assert_stalled(stall_on_a_refused_build(bank), untouched=others)
        run(Section("Undo a rollout").blocks[0])


def crash_during_a_stalled_rollout(bank: Bank) -> None:
    stall_on_a_refused_build(bank)
    bank.take_down("bank-1")
    until("the quorum is lost", lambda: not bank.is_ready("bank-0"))
    delete_outdated_unready_pods(bank)
    bank.kubelet.down.clear()
    bank.load.wait_for_writes()
    run(Section("Undo a rollout").blocks[0])


def wrong_data_path(bank: Bank) -> None:
    last, second = bank.pod("bank-0"), bank.pod("bank-1")
    voters = bank.voters()
    with mistake(r"( +)- name: HTTP\n", r"\1- { name: SIXBELLS_DATA_DIR, value: /tmp/data }\n\g<0>"):
        run(UPGRADE_FIRST + UPGRADE_OTHERS)
    bank.assert_stalled(bank.successor(second), untouched=[last])
    assert len(voters & bank.voters()) == 2, "the real volumes must keep a majority"

    section = Section("Undo a rollout")
    on_scratch = bank.pod("bank-2")
    with bank.no_failed_write():
        run(section.blocks[0])
        run(section.inline("kubectl delete"))
        until("bank-1 is ready", lambda: bank.is_ready("bank-1"))
        outdated = bank.successor(on_scratch)
        until("the node on the outdated volume exits", lambda: outdated.failures)
        run(Section("Replace a volume").blocks[0])


def two_evictions(bank: Bank) -> None:
    def evict(name: str) -> int:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        try:
            return int(bank.api.call("POST", f"{CORE}/pods/{name}/eviction", eviction)["code"])
        except HTTPError as error:
            return error.code

    run("kubectl wait --for=jsonpath={.status.disruptionsAllowed}=1 --timeout=5m pdb/bank")
    with bank.no_failed_write(), ThreadPoolExecutor() as pool:
        codes = sorted(pool.map(evict, ["bank-0", "bank-1"]))
        assert codes == [201, 429], codes


def deleted_volume(bank: Bank) -> None:
    old_id = bank.status("bank-2")["id"]
    run(f"kubectl exec bank-0 -- sixbells members transfer {old_id}")
    with bank.no_failed_write():
        run(Section("Replace a volume").blocks[0])
    assert bank.status("bank-2")["id"] == old_id + 100


def scale(bank: Bank) -> None:
    voters = bank.voters()
    three = MANIFEST.read_text()
    edit_manifest("replicas: 3", "replicas: 5")
    edit_manifest("bank-2.bank:7001", r"\g<0>,bank-3.bank:7001,bank-4.bank:7001")
    with bank.no_failed_write():
        run("kubectl apply -f kubernetes.yaml")
    assert bank.voters() == voters | {4, 5}

    MANIFEST.write_text(three)
    run(Section("Scale").blocks[0])
    bank.settle()
    assert bank.voters() == voters


def fix_during_an_outage(bank: Bank) -> None:
    bank.take_down("bank-0")
    bank.take_down("bank-1")
    old = [bank.pod(f"bank-{ordinal}") for ordinal in range(3)]
    set_image("fix")
    run(UPGRADE_ALL_AT_ONCE)
    bank.kubelet.down.clear()
    assert all(bank.successor(pod).pod["spec"]["containers"][0]["image"] == "bank:fix" for pod in old)


def copy_a_data_directory(bank: Bank) -> None:
    request(bank.api, "POST", "/pay/before-the-copy/1")
    # By then, bank-0 has logged that payment, and that it is committed.
    bank.load.wait_for_writes()
    run(Section("Copy a data directory").blocks[0])
    assert Path("copy/identity").exists()
    assert "before-the-copy" in run("images/bank/sixbells log --data-dir copy")


def backup_and_restore(bank: Bank) -> None:
    def backups() -> set[str]:
        return {file.name for file in Path("volumes").glob("*/*Z.backup")}

    def last_success() -> object:
        cron_job = bank.api.call("GET", "/apis/batch/v1/namespaces/default/cronjobs/bank-backup")
        return cron_job["status"].get("lastSuccessfulTime")

    kept = bank.balance()
    # The hourly schedule may have fired already. A file's name has the time at which it was started.
    now = time.strftime("%Y%m%dT%H%M%S.999Z", time.gmtime())
    run("""kubectl patch cronjob bank-backup -p '{"spec":{"schedule":"* * * * *"}}'""")
    backup, *_ = until("a backup is taken", lambda: [name for name in backups() if name.split("-")[1] > now])
    until("the CronJob has succeeded", last_success)
    run("kubectl apply -f backup.yaml")
    bank.load.wait_for_writes()
    bank.load.check()

    list_backups, restore = Section("Restore a backup").blocks
    assert backup in run(list_backups)

    (file,) = Path("volumes").glob(f"*/{backup}")
    file.with_name("truncated").write_bytes(file.read_bytes()[:-1])
    running = bank.pod("bank-0")
    assert run(f"backup=truncated\n{restore}echo $?") == "3\n", "`sixbells restore` must reject the file"
    assert not running.is_deleted()

    run(f"backup={backup}\n{restore}")
    bank.assert_rolled_back(kept, next_account="restored")
    assert bank.voters() == {1, 2, 3}


def forced_recovery(bank: Bank) -> None:
    # Make the survivor miss some payments before the others are lost.
    kept = bank.balance()
    applied = max(bank.status(f"bank-{ordinal}")["applied"]["index"] for ordinal in range(3))
    until("the survivor has those payments", lambda: bank.status("bank-0")["applied"]["index"] > applied + 2)
    bank.take_down("bank-0")
    bank.load.wait_for_writes()
    bank.load.check()
    bank.take_down("bank-1")
    bank.take_down("bank-2")

    section = Section("Force a recovery")
    run(section.inline("kubectl delete"))
    bank.kubelet.down.clear()
    # `why` exits with 1 when it finds a problem.
    why = section.inline("kubectl exec") + " || sleep 2"
    setting = until("`why` shows a setting", lambda: re.search(r"SIXBELLS_RECOVER=([\d,]+@\d+\.\d+)", run(why)))
    run(section.blocks[0].replace("VALUE", setting[1]))
    assert "identity" in run("tar tf survivor-*.tar")
    bank.assert_rolled_back(kept, next_account="recovered")


SCENARIOS = [
    rollout,
    rollout_with_a_pod_down,
    refused_build,
    crash_during_a_stalled_rollout,
    wrong_data_path,
    two_evictions,
    deleted_volume,
    scale,
    fix_during_an_outage,
    copy_a_data_directory,
    backup_and_restore,
    forced_recovery,
]
