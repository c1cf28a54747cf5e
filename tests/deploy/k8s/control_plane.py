"""Starts a real etcd, API server and controller manager, and is a client of that API server."""

import json
import secrets
import ssl
import subprocess
import urllib.request
from http.client import HTTPResponse
from pathlib import Path
from typing import Any

from support import background, sh, until

SERVER = "https://127.0.0.1:6443"
CORE = "/api/v1/namespaces/default"
CONTROLLERS = "statefulset,endpointslice,disruption,cronjob,job,garbagecollector,pvc-protection,serviceaccount"

# An object of the Kubernetes API.
Object = dict[str, Any]


def spawn(command: str) -> None:
    arguments = command.split()
    with open(f"logs/{arguments[0]}", "wb") as log:
        subprocess.Popen(arguments, stdout=log, stderr=log)


class ControlPlane:
    """Runs until the test's PID namespace ends."""

    def __init__(self, address: str) -> None:
        self.token = secrets.token_hex(16)
        Path("tokens.csv").write_text(f"{self.token},test,test,system:masters\n")
        sh(f"""
            openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1 \
                -keyout api.key -out api.crt
            kubectl config set-cluster test --server={SERVER} --certificate-authority=api.crt
            kubectl config set-credentials test --token={self.token}
            kubectl config set-context test --cluster=test --user=test
            kubectl config use-context test
        """)
        self.tls = ssl.create_default_context(cafile="api.crt")

        etcd = "http://127.0.0.1:2379"
        spawn(f"etcd --data-dir=/run/etcd --listen-client-urls={etcd} --advertise-client-urls={etcd}")
        spawn(f"""
            kube-apiserver --etcd-servers={etcd} --bind-address=127.0.0.1 --advertise-address={address}
            --tls-cert-file=api.crt --tls-private-key-file=api.key --token-auth-file=tokens.csv
            --service-account-key-file=api.crt --service-account-signing-key-file=api.key
            --service-account-issuer={SERVER} --service-cluster-ip-range=198.51.100.0/24
        """)
        until("the API server is ready", lambda: self.open("GET", "/readyz").read())
        spawn(f"""
            kube-controller-manager --kubeconfig=.kube/config --controllers={CONTROLLERS}
            --leader-elect=false --secure-port=0
        """)
        until("the controllers run", lambda: self.call("GET", f"{CORE}/serviceaccounts/default"))

        self.pods = Watch(self, f"{CORE}/pods")
        self.claims = Watch(self, f"{CORE}/persistentvolumeclaims")
        self.config_maps = Watch(self, f"{CORE}/configmaps")
        self.secrets = Watch(self, f"{CORE}/secrets")
        self.slices = Watch(self, "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices")
        self.stateful_sets = Watch(self, "/apis/apps/v1/namespaces/default/statefulsets")

    def open(self, method: str, path: str, body: Object | None = None) -> HTTPResponse:
        content_type = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": content_type}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(SERVER + path, data, headers, method=method)
        response: HTTPResponse = urllib.request.urlopen(request, context=self.tls)
        return response

    def call(self, method: str, path: str, body: Object | None = None) -> Object:
        with self.open(method, path, body) as response:
            return dict(json.load(response))

    def endpoints(self) -> list[tuple[str, Object]]:
        """The ready endpoints, each with the name of its Service."""
        return [
            (slice["metadata"]["labels"]["kubernetes.io/service-name"], endpoint)
            for slice in self.slices.items.values()
            for endpoint in slice.get("endpoints") or []
            if endpoint["conditions"]["ready"]
        ]


class Watch:
    """The current objects of one kind, by name. `items` is replaced, so that any thread may iterate over it."""

    def __init__(self, api: ControlPlane, path: str) -> None:
        self.items: dict[str, Object] = {}
        background(lambda: self.watch_loop(api, path))

    def watch_loop(self, api: ControlPlane, path: str) -> None:
        while True:
            listing = api.call("GET", path)
            self.items = {item["metadata"]["name"]: item for item in listing["items"]}
            with api.open("GET", f"{path}?watch=1&resourceVersion={listing['metadata']['resourceVersion']}") as lines:
                for event in map(json.loads, lines):
                    if event["type"] == "ERROR":
                        break
                    name = event["object"]["metadata"]["name"]
                    items = self.items | {name: event["object"]}
                    if event["type"] == "DELETED":
                        del items[name]
                    self.items = items
