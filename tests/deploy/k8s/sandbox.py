"""Stands in for a container runtime: gives a pod's processes their address, files, user and environment.

An image is a directory of programs under `images`, on top of this machine's `/usr`. Every mount is
private to one process, so deleting the test's directory cannot reach the machine's files.
"""

import base64
import itertools
import json
import os
import re
import shlex
from pathlib import Path

from k8s.control_plane import ControlPlane, Object
from support import EXAMPLE, replace_file, sh

SUBNET = "192.0.2"
BRIDGE_ADDRESS = f"{SUBNET}.1"
host_numbers = itertools.count(2)

DOCKERFILE = (EXAMPLE / "Dockerfile").read_text().rpartition("\nFROM ")[2]
IMAGE_ENV: dict[str, str] = dict(re.findall(r"^ENV (\w+)=(.*)", DOCKERFILE, re.MULTILINE))
ENTRYPOINT: list[str] = json.loads(DOCKERFILE.partition("\nENTRYPOINT ")[2])


def create_network() -> None:
    # Without a fixed MAC address, the bridge takes that of a pod, and loses it with the pod.
    sh(f"""
        mount -t tmpfs tmpfs /run
        ip link set lo up
        ip link add pods address 02:00:00:00:00:01 type bridge
        ip address add {BRIDGE_ADDRESS}/24 dev pods
        ip link set pods up
        echo 'hosts: files' > etc/nsswitch.conf
    """)


class Sandbox:
    def __init__(self, api: ControlPlane, pod: Object, claims: dict[str, Object]) -> None:
        self.api = api
        self.claims = claims
        self.name: str = pod["metadata"]["name"]
        self.spec: Object = pod["spec"]
        self.dir = Path("pods", pod["metadata"]["uid"])
        self.volumes = {volume["name"]: self.create_volume(volume) for volume in self.spec["volumes"]}
        self.refresh_volumes()

        number = next(host_numbers)
        self.address = f"{SUBNET}.{number}"
        self.netns = f"pod{number}"
        sh(f"""
            ip netns add {self.netns}
            ip link add {self.netns} type veth peer name eth0 netns {self.netns}
            ip link set {self.netns} master pods up
            ip -n {self.netns} address add {self.address}/24 dev eth0
            ip -n {self.netns} link set eth0 up
            ip -n {self.netns} link set lo up
        """)

    def remove(self) -> None:
        sh(f"ip link delete {self.netns}; ip netns delete {self.netns}; rm -r {self.dir}")

    def create_volume(self, volume: Object) -> Path:
        path: Path = self.dir / "volumes" / volume["name"]
        if claim := volume.get("persistentVolumeClaim"):
            path = Path("volumes", self.claims[claim["claimName"]]["metadata"]["uid"])
            (path / "lost+found").mkdir(mode=0o700, parents=True, exist_ok=True)
        path.mkdir(parents=True, exist_ok=True)
        if group := self.spec["securityContext"].get("fsGroup"):
            os.chown(path, 0, group)
            path.chmod(0o2775)
        if "emptyDir" in volume:
            path.chmod(0o777)
        return path

    def refresh_volumes(self) -> None:
        for volume in self.spec["volumes"]:
            path = self.volumes[volume["name"]]
            if source := volume.get("configMap"):
                for key, value in self.config_map(source).items():
                    replace_file(path / key, value.encode(), source["defaultMode"])
            if source := volume.get("secret"):
                for key, value in self.api.secrets.items[source["secretName"]]["data"].items():
                    replace_file(path / key, base64.b64decode(value), source["defaultMode"])

    def config_map(self, reference: Object) -> dict[str, str]:
        return dict(self.api.config_maps.items[reference["name"]].get("data", {}))

    def environment(self, container: Object) -> dict[str, str]:
        env: dict[str, str] = {}
        for source in container.get("envFrom", []):
            env |= self.config_map(source["configMapRef"])
        for variable in container.get("env", []):
            if "valueFrom" in variable:
                reference = variable["valueFrom"]["configMapKeyRef"]
                value = self.config_map(reference)[reference["key"]]
            else:
                value = re.sub(r"\$\((\w+)\)", lambda found: env.get(found[1], found[0]), variable["value"])
            env[variable["name"]] = value
        return {"PATH": "/usr/local/bin:/usr/bin:/bin", "HOSTNAME": self.name} | IMAGE_ENV | env

    def create_container(self, container: Object) -> Path:
        """Returns a script that runs its arguments in the container."""
        root = self.dir / "roots" / container["name"]
        mounts = [(Path(path), path, "ro") for path in ["/usr", "/bin", "/lib", "/lib64", "/dev"] if Path(path).exists()]
        mounts += [(Path("etc"), "/etc", "ro"), (Path("images", container["image"]), "/usr/local/bin", "ro")]
        for mount in container["volumeMounts"]:
            mounts.append((self.volumes[mount["name"]], mount["mountPath"], "ro" if mount.get("readOnly") else "rw"))
        mounts.append((Path("/proc"), "/proc", "ro"))

        steps = [f"hostname {self.name}"]
        for source, target, access in mounts:
            Path(f"{root}{target}").mkdir(parents=True, exist_ok=True)
            steps.append(f"mount --rbind -o {access} {source} {root}{target}")
        user = "{runAsUser}:{runAsGroup}".format(**self.spec["securityContext"])
        env = shlex.join(f"{name}={value}" for name, value in self.environment(container).items())
        steps.append(f'exec chroot --userspec={user} {root} /usr/bin/env -i {env} "$@"')

        enter = ["nsenter", f"--net=/run/netns/{self.netns}", "unshare", "--mount", "--uts", "sh", "-ec", "\n".join(steps)]
        script = Path("containers", f"{self.name}.{container['name']}")
        replace_file(script, f'exec {shlex.join(enter)} sh "$@"\n'.encode())
        return script
