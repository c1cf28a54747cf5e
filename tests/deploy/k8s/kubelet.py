"""Stands in for the scheduler, the kubelet and DNS. It supports only what the example's manifests use."""

import contextlib
import os
import signal
import subprocess
import threading
import time
import urllib.request
from collections.abc import Iterator
from http.client import HTTPException
from pathlib import Path
from urllib.error import HTTPError

from k8s.control_plane import CORE, ControlPlane, Object
from k8s.sandbox import ENTRYPOINT, Sandbox
from support import background, replace_file

TICK = 0.2
# The kubelet's first backoff. This stand-in does not increase it.
RESTART_DELAY = 10
# The kubelet allows this long after SIGTERM, even if the hook has used up the grace period.
GRACE_MIN = 2


class Kubelet:
    def __init__(self, api: ControlPlane) -> None:
        self.api = api
        # The pods whose containers are killed, and not restarted.
        self.down: set[str] = set()
        self.workers: dict[str, PodWorker] = {}
        api.call("POST", "/api/v1/nodes", {"metadata": {"name": "local"}})
        background(self.sync_loop)

    def sync_loop(self) -> None:
        while True:
            for pod in self.api.pods.items.values():
                if pod["metadata"]["uid"] not in self.workers:
                    self.start(pod)

            named = [(service, each) for service, each in self.api.endpoints() if "hostname" in each]
            hosts = "".join(f"{each['addresses'][0]} {each['hostname']}.{service}\n" for service, each in named)
            replace_file(Path("etc/hosts"), hosts.encode())
            time.sleep(TICK)

    def start(self, pod: Object) -> None:
        """Binds the pod or, at the next call, starts it. Both wait for its volume claims."""
        if "deletionTimestamp" in pod["metadata"]:
            self.confirm_deletion(pod)
            return

        claims = self.api.claims.items
        for volume in pod["spec"]["volumes"]:
            if source := volume.get("persistentVolumeClaim"):
                claim = claims.get(source["claimName"])
                if not claim or "deletionTimestamp" in claim["metadata"]:
                    return

        if "nodeName" in pod["spec"]:
            worker = PodWorker(self, pod, Sandbox(self.api, pod, claims))
            self.workers[pod["metadata"]["uid"]] = worker
            background(worker.run)
        else:
            self.update(pod, "POST", "/binding", {"metadata": identity(pod), "target": {"name": "local"}})

    def confirm_deletion(self, pod: Object) -> None:
        self.update(pod, "DELETE", "", {"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}})

    def update(self, pod: Object, method: str, subresource: str, body: Object) -> None:
        try:
            self.api.call(method, f"{CORE}/pods/{pod['metadata']['name']}{subresource}", body)
        except HTTPError as error:
            # The pod may be gone, or already bound.
            if error.code not in (404, 409):
                raise


def identity(pod: Object) -> Object:
    return {key: pod["metadata"][key] for key in ["name", "uid"]}


def kill(process: subprocess.Popen[bytes]) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


class PodWorker:
    """Runs one pod from its start to its deletion."""

    def __init__(self, kubelet: Kubelet, pod: Object, sandbox: Sandbox) -> None:
        self.kubelet = kubelet
        self.pod = pod
        self.name: str = pod["metadata"]["name"]
        self.sandbox = sandbox
        self.log = Path("logs", f"{self.name}.{self.sandbox.netns}")
        self.failures = 0
        self.reported: tuple[str, bool, bool] | None = None

    def run(self) -> None:
        self.report("Pending")
        for container in self.pod["spec"].get("initContainers", []):
            while not self.is_deleted() and not self.run_container(container):
                self.back_off()

        (container,) = self.pod["spec"]["containers"]
        succeeded = False
        while not self.is_deleted():
            succeeded = self.run_container(container)
            if self.pod["spec"]["restartPolicy"] == "Never":
                break
            self.report("Running")
            self.back_off()

        self.sandbox.remove()
        self.report("Succeeded" if succeeded else "Failed")
        while not self.is_deleted():
            time.sleep(TICK)
        self.kubelet.confirm_deletion(self.pod)

    def grace_period(self) -> int | None:
        """The seconds that the pod's deletion allows, or `None` if it is not being deleted."""
        current = self.kubelet.api.pods.items.get(self.name)
        if not current or identity(current) != identity(self.pod):
            return 0
        seconds: int | None = current["metadata"].get("deletionGracePeriodSeconds")
        return seconds

    def is_deleted(self) -> bool:
        return self.grace_period() is not None

    def back_off(self) -> None:
        restart_at = time.monotonic() + RESTART_DELAY
        while not self.is_deleted() and (time.monotonic() < restart_at or self.name in self.kubelet.down):
            time.sleep(TICK)

    def spawn(self, script: Path, command: list[str]) -> subprocess.Popen[bytes]:
        with self.log.open("ab") as log:
            return subprocess.Popen(["sh", script, *command], stdout=log, stderr=log, start_new_session=True)

    def run_container(self, container: Object) -> bool:
        """Returns whether the container exited with status 0."""
        script = self.sandbox.create_container(container)
        process = self.spawn(script, container.get("command", ENTRYPOINT))
        probes = Probes(self.sandbox.address, container)

        while process.poll() is None and self.name not in self.kubelet.down:
            if self.is_deleted() or probes.has_failed:
                self.terminate(container, script, process)
                break
            if container in self.pod["spec"]["containers"]:
                self.report("Running", probes.is_ready, probes.has_started)
            self.sandbox.refresh_volumes()
            time.sleep(TICK)

        probes.stopped.set()
        kill(process)
        script.unlink()
        self.failures += process.returncode != 0
        return process.returncode == 0

    def terminate(self, container: Object, script: Path, process: subprocess.Popen[bytes]) -> None:
        started = time.monotonic()

        def seconds_left() -> float:
            # A second deletion can shorten the grace period.
            grace = self.grace_period()
            if grace is None:
                grace = int(self.pod["spec"]["terminationGracePeriodSeconds"])
            return started + grace - time.monotonic()

        if pre_stop := container.get("lifecycle", {}).get("preStop"):
            hook = self.spawn(script, pre_stop["exec"]["command"])
            while hook.poll() is None and process.poll() is None and seconds_left() > 0:
                time.sleep(TICK)
            kill(hook)

        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(max(seconds_left(), GRACE_MIN))

    def report(self, phase: str, ready: bool = False, started: bool = False) -> None:
        if self.reported == (phase, ready, started):
            return
        self.reported = (phase, ready, started)
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        condition = {"type": "Ready", "status": str(ready), "lastTransitionTime": now}
        containers = [{"name": each["name"], "ready": ready, "started": started} for each in self.pod["spec"]["containers"]]
        status = {"phase": phase, "podIP": self.sandbox.address, "conditions": [condition], "containerStatuses": containers}
        self.kubelet.update(self.pod, "PATCH", "/status", {"metadata": identity(self.pod), "status": status})


class Probes:
    """Runs a container's HTTP probes, with the periods and thresholds of the manifest."""

    def __init__(self, address: str, container: Object) -> None:
        self.address = address
        self.container = container
        self.is_ready = "readinessProbe" not in container
        self.has_started = False
        self.has_failed = False
        self.stopped = threading.Event()
        background(self.run)

    def run(self) -> None:
        if not next(self.verdicts("startupProbe"), True):
            self.has_failed = True
            return
        self.has_started = True
        background(self.readiness_loop)
        self.has_failed = not all(self.verdicts("livenessProbe"))

    def readiness_loop(self) -> None:
        for verdict in self.verdicts("readinessProbe"):
            self.is_ready = verdict

    def verdicts(self, kind: str) -> Iterator[bool]:
        """Yields each success, and each failure from the threshold on."""
        probe = self.container.get(kind)
        failures = 0
        while probe and not self.stopped.is_set():
            failures = 0 if self.passes(probe) else failures + 1
            if failures == 0 or failures >= probe["failureThreshold"]:
                yield failures == 0
            self.stopped.wait(probe["periodSeconds"])

    def passes(self, probe: Object) -> bool:
        ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        url = f"http://{self.address}:{ports[probe['httpGet']['port']]}{probe['httpGet']['path']}"
        try:
            urllib.request.urlopen(url, timeout=probe["timeoutSeconds"]).close()
        except (OSError, HTTPException):
            return False
        return True
