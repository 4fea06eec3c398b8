"""Runs the chart's pods on a real kubelet. `make verify-kubernetes` runs this file."""

import collections
import functools
import http.client
import itertools
import json
import socket
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from charts import BUILT_IN, FOLDER, merged
from control_plane import ControlPlane, definition
from kubelet import Authority, Resource, of_kind
from processes import PATIENCE_SECONDS, ROOT, binary, wait_until
from real_node import MACHINE, REPOSITORY, build_image, real_node
from tiny_model import write_tiny_model

CHART = FOLDER / "chart"
# The commit of release 0.1.4, the last one whose chart has no built-in identity provider.
PREVIOUS_RELEASE = "406b8cb1"
SMALL = {"requests": {"cpu": "50m", "memory": "100Mi"}}
WITHOUT_PRIVILEGES = "nodes: {setClocks: false, hostPath: ''}"
CONSOLE = "helixflow-coordinator-eu-1-0"

_numbers = itertools.count(1)


@dataclass
class RunningRelease:
    """The chart in a namespace of its own, with one node that serves a tiny model."""

    plane: ControlPlane
    namespace: str
    folder: Path
    key: str = ""
    authorities: str = ""

    def tool(self, name: str, *arguments: str, text: str = "") -> str:
        return self.plane.run(name, f"--namespace={self.namespace}", *arguments, text=text)

    def values(self, *values: str) -> str:
        pools = {"nvidia": {"enabled": False}, "amd": {"enabled": False}, "cpu": {"vendor": "none", "resources": SMALL}}
        own = {
            "region": "eu-1",
            "image": {"repository": REPOSITORY, "tag": "new"},
            "coordinators": {"resources": SMALL},
            "nodes": {"pools": pools, "hostPath": str(self.folder / "machine")},
            "volumes": [{"name": "models", "hostPath": {"path": str(self.folder / "models")}}],
            "volumeMounts": [{"name": "models", "mountPath": "/models"}],
            "deployments": {"tiny": {"model": "/models/tiny.gguf"}},
            "apply": {"wait": True},
        }
        return json.dumps(functools.reduce(merged, map(yaml.safe_load, values), own))

    def install(self, *values: str, chart: Path = CHART) -> None:
        for _ in range(3):
            self.plane.apply(volume(self.folder / f"volume-{next(_numbers)}"))
        self.tool("helm", "install", "helixflow", str(chart), "--values=-", "--wait", text=self.values(*values))
        self.key = self.helixflow("key", "create", "acme").strip()

    def upgrade(self, values: str, *options: str) -> None:
        self.tool("helm", "upgrade", "helixflow", str(CHART), "--reuse-values", "--values=-", *options, text=values)

    def run(self, *command: str) -> str:
        return self.tool("kubectl", "exec", CONSOLE, "--", *command)

    def helixflow(self, *arguments: str) -> str:
        return self.run("helixflow", *arguments)

    def nodes(self) -> list[tuple[int, str]]:
        return [(node["id"], node["health"]) for node in json.loads(self.helixflow("status", "--json"))["nodes"]]

    def voters(self) -> list[int]:
        members = json.loads(self.helixflow("coordinator", "list", "--json"))["members"]
        return [member["id"] for member in members if member["role"] in ["leader", "voter"]]

    def pods(self, components: str = "coordinator,node") -> set[str]:
        output = "--output=jsonpath={.items[*].metadata.uid}"
        return set(self.tool("kubectl", "get", "pods", selector(components), output).split())

    def replace(self, components: str) -> None:
        """Deletes pods at the same time, and waits for their successors."""
        old = self.pods(components)
        # kubectl can take a StatefulSet's new pod for the old one, and wait forever.
        self.tool("kubectl", "delete", "pods", selector(components), "--wait=false")
        wait_until("the old pods are gone", lambda: not old & self.pods(), 3 * PATIENCE_SECONDS)

        def are_ready() -> bool:
            pods = self.plane.items(self.namespace, "pods")
            states = [one for pod in pods for one in pod["status"].get("containerStatuses", [])]
            return sum(one["ready"] for one in states if one["name"] in components) == len(old)

        wait_until("the new pods are ready", are_ready, 2 * PATIENCE_SECONDS)

    @functools.cached_property
    def address(self) -> str:
        return self.tool("kubectl", "get", "service", "helixflow", "--output=jsonpath={.spec.clusterIP}")

    def complete(self, name: str = "") -> int:
        """Asks for tokens through the Service, as a client that verifies its name, and returns the status."""
        context = ssl.create_default_context(cadata=self.authorities)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        with closing(http.client.HTTPConnection(name or f"helixflow.{self.namespace}.svc")) as client:
            connection = socket.create_connection((self.address, 8000), PATIENCE_SECONDS)
            client.sock = context.wrap_socket(connection, server_hostname=client.host)
            body = json.dumps({"model": "tiny", "prompt": "One, two,", "max_tokens": 8})
            headers = {"authorization": f"Bearer {self.key}", "content-type": "application/json"}
            client.request("POST", "/v1/completions", body, headers)
            response = client.getresponse()
            response.read()
            return response.status

    def wait_for_answer(self) -> None:
        wait_until("the model answers", lambda: self.complete() == 200)

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """Sends one request after another, without retries, and fails if any of them does."""
        outcomes, stop = collections.Counter[str](), threading.Event()

        def send() -> None:
            while not stop.wait(0.1):
                try:
                    outcomes[str(self.complete())] += 1
                except (OSError, http.client.HTTPException) as error:
                    outcomes[repr(error)] += 1

        sender = threading.Thread(target=send)
        sender.start()
        try:
            yield
        finally:
            stop.set()
            sender.join()
        print(f"\nrequests by outcome: {dict(outcomes)}")
        assert set(outcomes) == {"200"}


def selector(components: str) -> str:
    return f"--selector=app.kubernetes.io/component in ({components})"


def volume(folder: Path) -> Resource:
    folder.mkdir()
    here = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [MACHINE]}]}
    spec = {
        "capacity": {"storage": "10Gi"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": str(folder)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [here]}},
    }
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": folder.name}, "spec": spec}


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    folder = tmp_path_factory.mktemp("kubernetes")
    with real_node(folder) as plane:
        build_image(binary(), "new", folder)
        yield plane


@pytest.fixture
def release(plane: ControlPlane, tmp_path: Path) -> Iterator[RunningRelease]:
    release = RunningRelease(plane, f"llm-{next(_numbers)}", tmp_path)
    plane.call("POST", "/api/v1/namespaces", {"metadata": {"name": release.namespace}})
    (tmp_path / "models").mkdir()
    write_tiny_model(tmp_path / "models/tiny.gguf")
    yield release
    # pytest shows this only after a failure.
    print(release.tool("kubectl", "get", "pods"))
    for log in sorted(Path("/var/log/pods").glob(f"{release.namespace}_*/*/*.log")):
        print(log, *log.read_text().splitlines()[-8:], sep="\n")
    plane.call("DELETE", f"/api/v1/namespaces/{release.namespace}")
    wait_until("the pods are gone", lambda: not plane.items(release.namespace, "pods"))


def test_with_its_own_ca_a_cluster_outlives_an_upgrade_a_new_ca_and_all_its_pods(release: RunningRelease) -> None:
    release.install(BUILT_IN, WITHOUT_PRIVILEGES)
    release.authorities = release.helixflow("certificate", "authorities")
    assert release.complete() == 200
    assert release.voters() == [1, 2, 3]
    with pytest.raises(ssl.SSLCertVerificationError):
        release.complete("llm.example")

    coordinators, node = release.pods("coordinator"), release.pods("node")
    secret = functools.partial(release.tool, "kubectl", "get", "secret", "helixflow-enrollment", "-ojsonpath={.data}")
    secrets = secret()
    with release.under_load():
        release.upgrade("identity: {builtIn: {dnsNames: [llm.example]}}", "--wait")
    assert not coordinators & release.pods()
    assert (release.pods("node"), secret()) == (node, secrets)
    assert release.complete("llm.example") == 200
    with pytest.raises(AssertionError, match="cannot change to built-in or from it"):
        release.upgrade("identity: {provider: cert-manager}")

    # This node has no folder on its machine, so each pod needs a new certificate.
    release.helixflow("certificate", "rotate")
    for components in ["node", "coordinator,node"]:
        release.replace(components)
        release.wait_for_answer()
        assert release.nodes() == [(1, "live")]
    assert release.voters() == [1, 2, 3]


def test_with_its_own_ca_a_backup_is_restored_after_all_volumes_are_lost(release: RunningRelease) -> None:
    release.install(BUILT_IN)
    key, release.authorities = release.key, release.helixflow("certificate", "authorities")
    backup = str(release.folder / "state.backup")
    release.helixflow("cluster", "backup", "/tmp/state.backup")
    release.tool("kubectl", "cp", f"{CONSOLE}:/tmp/state.backup", backup)
    release.tool("helm", "uninstall", "helixflow", "--wait")
    release.tool("kubectl", "delete", "persistentvolumeclaims", "--all")

    # The node's folder on the machine still has a valid certificate of the other CA, now and after the restore.
    release.install(BUILT_IN)
    assert release.helixflow("certificate", "authorities") != release.authorities
    release.tool("kubectl", "cp", backup, f"{CONSOLE}:/tmp/state.backup")
    folder = "/var/lib/helixflow/coordinator-11"
    variables = {"ID": "11", "DATA_DIR": folder, "TLS__CERTIFICATE": f"{folder}/certificate.pem"}
    restore = ["helixflow", "cluster", "restore", "/tmp/state.backup", f"--config=/etc/helixflow/{CONSOLE}.toml"]
    release.run("env", *(f"HELIXFLOW_CONFIG__{name}={value}" for name, value in variables.items()), *restore)
    release.upgrade("coordinators: {ids: [11, 12, 13]}", "--no-hooks")
    release.replace("coordinator")
    release.replace("node")
    release.key = key
    release.wait_for_answer()
    wait_until("all coordinators vote", lambda: release.voters() == [11, 12, 13])
    wait_until("the node has returned", lambda: release.nodes() == [(1, "live")])


def test_the_chart_of_the_previous_release_is_upgraded_and_keeps_its_provider(release: RunningRelease) -> None:
    archive = subprocess.check_output(["git", "archive", PREVIOUS_RELEASE, "cluster-configs"], cwd=ROOT)
    subprocess.run(["tar", "--extract"], input=archive, cwd=release.folder, check=True)
    chart, old = release.folder / CHART.relative_to(ROOT), "image: {tag: old}"
    build_image(binary(), "old", release.folder)
    # No controller of cert-manager runs, so the test issues what the chart asks for.
    release.plane.apply(*(definition("cert-manager.io", kind) for kind in ["Certificate", "Issuer"]))
    rendered = release.tool("helm", "template", "helixflow", str(chart), "--values=-", text=release.values(old))
    authority = Authority()
    for found in of_kind([one for one in yaml.safe_load_all(rendered) if one], "Certificate"):
        if not found["spec"].get("isCA"):
            metadata = {"name": found["spec"]["secretName"], "namespace": release.namespace}
            secret = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata}
            release.plane.apply(secret | {"stringData": authority.issue(found["spec"])})
    release.install(old, chart=chart)
    release.authorities = authority.pem
    assert release.complete() == 200

    pods = release.pods()
    release.upgrade("image: {tag: new}", "--wait")
    assert not pods & release.pods()
    release.wait_for_answer()
    assert release.voters() == [1, 2, 3]
    assert release.helixflow("certificate", "authorities") == ""
    with pytest.raises(AssertionError, match="cannot change to built-in or from it"):
        release.upgrade(BUILT_IN)
