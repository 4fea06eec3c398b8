"""A real Kubernetes control plane on the loopback interface: etcd, API server, controller manager and scheduler.

For nodes that are only objects, a thread can take the place of the kubelets: it reports each bound pod as ready,
without running it, and confirms deletions.
"""

import json
import secrets
import ssl
import subprocess
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from kubelet import Resource
from processes import PATIENCE_SECONDS, POLL_SECONDS, free_port, program, running, wait_until

# A pod that has been ready since then is past any minReadySeconds.
LONG_AGO = "2020-01-01T00:00:00Z"


class ControlPlane:
    """A client of the API server, with all rights."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.port = free_port()
        self.token = secrets.token_hex(16)
        self.authority = folder / "apiserver.crt"
        self.kubeconfig = folder / "kubeconfig"
        server = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": str(self.authority)}
        config = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self.kubeconfig.touch(mode=0o600)
        self.kubeconfig.write_text(json.dumps(config))

    def call(self, method: str, path: str, body: Resource | None = None) -> Any:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"https://127.0.0.1:{self.port}{path}", data, headers, method=method)
        handlers = [urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self._tls())]
        with urllib.request.build_opener(*handlers).open(request, timeout=PATIENCE_SECONDS) as response:
            return json.load(response) if "json" in response.headers["Content-Type"] else response.read()

    def _tls(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=self.authority)

    def items(self, namespace: str, kind: str) -> list[Resource]:
        found: list[Resource] = self.call("GET", f"/api/v1/namespaces/{namespace}/{kind}")["items"]
        return found

    def run(self, name: str, *arguments: str, text: str = "", with_warnings: bool = False) -> str:
        """Runs helm or kubectl against this API server alone, and returns what it prints."""
        command = [program(name), f"--kubeconfig={self.kubeconfig}", *arguments]
        result = subprocess.run(
            command, input=text, capture_output=True, text=True, timeout=3 * PATIENCE_SECONDS, check=False
        )
        assert result.returncode == 0, f"{name} {' '.join(arguments)}: {result.stderr}"
        return result.stdout + result.stderr * with_warnings

    def apply(self, *resources: Resource) -> None:
        items = json.dumps({"apiVersion": "v1", "kind": "List", "items": resources})
        self.run("kubectl", "apply", f"--cache-dir={self.folder / 'cache'}", "--filename=-", text=items)


def definition(group: str, kind: str) -> Resource:
    """Returns a CustomResourceDefinition without a schema; test_kubernetes.py checks the published schemas."""
    plural = f"{kind.lower()}s".replace("ys", "ies")
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{group}"},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": versions,
        },
    }


def _commands(plane: ControlPlane) -> dict[str, list[str]]:
    folder, key = plane.folder, plane.folder / "accounts.key"
    subprocess.run([program("openssl"), "genrsa", "-out", key, "2048"], check=True, capture_output=True)
    (folder / "tokens.csv").write_text(f"{plane.token},admin,admin,system:masters\n")
    clients, peers = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    component = [f"--kubeconfig={plane.kubeconfig}", "--secure-port=0", "--leader-elect=false"]
    return {
        "etcd": [
            f"--data-dir={folder / 'etcd'}",
            f"--listen-client-urls={clients}",
            f"--advertise-client-urls={clients}",
            f"--listen-peer-urls={peers}",
        ],
        "kube-apiserver": [
            f"--etcd-servers={clients}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            # The Service of the API server may not have a loopback address.
            "--endpoint-reconciler-type=none",
            f"--secure-port={plane.port}",
            f"--cert-dir={folder}",
            f"--token-auth-file={folder / 'tokens.csv'}",
            "--authorization-mode=RBAC",
            "--allow-privileged=true",
            "--kubelet-preferred-address-types=InternalIP",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            # This and the node lifecycle controller would taint the nodes, which send no heartbeats.
            "--disable-admission-plugins=TaintNodesByCondition",
        ],
        "kube-controller-manager": [
            *component,
            "--controllers=*,-node-lifecycle-controller",
            f"--flex-volume-plugin-dir={folder / 'plugins'}",
        ],
        "kube-scheduler": component,
    }


def _report(plane: ControlPlane, pod: Resource) -> None:
    metadata = pod["metadata"]
    path = f"/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}"
    if "deletionTimestamp" in metadata:
        plane.call("DELETE", path, {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}})
    elif "nodeName" in pod["spec"] and pod["status"]["phase"] == "Pending":
        ready = {"type": "Ready", "status": "True", "lastTransitionTime": LONG_AGO}
        is_job = pod["spec"]["restartPolicy"] == "Never"
        status = {"phase": "Succeeded"} if is_job else {"phase": "Running", "conditions": [ready]}
        plane.call("PATCH", f"{path}/status", {"metadata": {"uid": metadata["uid"]}, "status": status})


def _stand_in_for_kubelets(plane: ControlPlane, stop: threading.Event) -> None:
    while not stop.wait(4 * POLL_SECONDS):
        for pod in plane.call("GET", "/api/v1/pods")["items"]:
            # A controller may have deleted the pod meanwhile.
            with suppress(urllib.error.HTTPError):
                _report(plane, pod)


@contextmanager
def control_plane(folder: Path) -> Iterator[ControlPlane]:
    plane = ControlPlane(folder)
    with ExitStack() as stack:
        for name, arguments in _commands(plane).items():
            stack.enter_context(running([program(name), *arguments], folder / f"{name}.log"))
            if name == "kube-apiserver":
                wait_until("the API server is ready", lambda: plane.call("GET", "/readyz"))
        yield plane


@contextmanager
def stand_in_kubelets(plane: ControlPlane) -> Iterator[None]:
    stop = threading.Event()
    kubelets = threading.Thread(target=_stand_in_for_kubelets, args=(plane, stop))
    kubelets.start()
    try:
        yield
    finally:
        stop.set()
        kubelets.join()
