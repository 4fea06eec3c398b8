"""A real control plane admits the chart's pods, and schedules them on a fleet of GPU machines that are only objects.

`make verify-kubernetes` runs this file.
"""

import functools
import itertools
import json
import urllib.error
from collections.abc import Iterator
from dataclasses import dataclass

import pytest
import yaml

from charts import CONFIGURATIONS, FOLDER, REQUIRED, merged
from control_plane import ControlPlane, control_plane, definition, stand_in_kubelets
from kubelet import Resource
from processes import wait_until

ZONE = "topology.kubernetes.io/zone"
# Each machine with its zone, its further labels and the vendor of its GPUs.
MACHINES: dict[str, tuple[str, dict[str, str], str | None]] = {
    **{f"system-{zone}": (zone, {"pool": "system"}, None) for zone in "abc"},
    "cpu": ("a", {"pool": "cpu"}, None),
    "nvidia": ("a", {"nvidia.com/gpu.present": "true", "zone": "a"}, "nvidia"),
    "amd": ("b", {"feature.node.kubernetes.io/amd-gpu": "true"}, "amd"),
    "amd-virtual": ("d", {"feature.node.kubernetes.io/amd-vgpu": "true"}, "amd"),
}
GPU_MACHINES = ["amd", "amd-virtual", "nvidia"]
CUSTOM_KINDS = {
    "cert-manager.io": ["Certificate", "Issuer"],
    "monitoring.coreos.com": ["PodMonitor", "PrometheusRule"],
    "networking.istio.io": ["DestinationRule", "VirtualService"],
    "security.istio.io": ["AuthorizationPolicy", "PeerAuthentication"],
}
RUNTIME_CLASS = {
    "apiVersion": "node.k8s.io/v1",
    "kind": "RuntimeClass",
    "metadata": {"name": "nvidia"},
    "handler": "nvidia",
}

_numbers = itertools.count(1)


def node(name: str) -> Resource:
    zone, labels, vendor = MACHINES[name]
    gpus = {f"{vendor}.com/gpu": "8"} if vendor else {}
    capacity = {"cpu": "32", "memory": "256Gi", "pods": "110", **gpus}
    return {
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, ZONE: zone, **labels}},
        "spec": {"taints": [{"key": key, "value": "present", "effect": "NoSchedule"} for key in gpus]},
        "status": {"capacity": capacity, "allocatable": capacity, "conditions": [{"type": "Ready", "status": "True"}]},
    }


def volume(zone: str) -> Resource:
    term = {"matchExpressions": [{"key": ZONE, "operator": "In", "values": [zone]}]}
    spec = {
        "storageClassName": "fast",
        "capacity": {"storage": "100Gi"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": "/unused"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
    }
    return {"metadata": {"generateName": f"zone-{zone}-"}, "spec": spec}


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as plane, stand_in_kubelets(plane):
        for name in MACHINES:
            plane.call("POST", "/api/v1/nodes", node(name))
        storage = {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": "fast", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
        }
        priority = {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "high"}}
        definitions = [definition(group, kind) for group, kinds in CUSTOM_KINDS.items() for kind in kinds]
        plane.apply(RUNTIME_CLASS, storage, priority | {"value": 1000}, *definitions)
        yield plane


@dataclass
class Release:
    """The chart in a namespace of its own."""

    plane: ControlPlane
    namespace: str

    def enforce(self, level: str) -> None:
        labels = {"pod-security.kubernetes.io/enforce": level}
        self.plane.call("PATCH", f"/api/v1/namespaces/{self.namespace}", {"metadata": {"labels": labels}})

    def helm(self, *arguments: str, text: str = "") -> str:
        options = [f"--namespace={self.namespace}", "--timeout=90s"]
        return self.plane.run("helm", *arguments, *options, text=text, with_warnings=True)

    def deploy(self, command: str, *values: str, waits: bool = True) -> str:
        text = json.dumps(functools.reduce(merged, map(yaml.safe_load, values), REQUIRED))
        return self.helm(command, "helixflow", str(FOLDER / "chart"), "--values=-", *["--wait"] * waits, text=text)

    def pods(self, component: str) -> list[Resource]:
        pods = self.plane.items(self.namespace, "pods")
        return [pod for pod in pods if pod["metadata"]["labels"]["app.kubernetes.io/component"] == component]

    def machines(self, component: str) -> list[str]:
        """Returns the machines to which the scheduler has bound the pods of a component."""
        return sorted(pod["spec"]["nodeName"] for pod in self.pods(component) if "nodeName" in pod["spec"])

    def wait_for_image(self, tag: str) -> None:
        def is_updated() -> bool:
            pods = self.pods("coordinator") + self.pods("node")
            states = [(pod["spec"]["containers"][0]["image"].split(":")[-1], pod["status"]["phase"]) for pod in pods]
            return states == [(tag, "Running")] * (3 + len(GPU_MACHINES))

        wait_until(f"all pods have the image {tag}", is_updated)

    def wait_for_event(self, text: str) -> None:
        wait_until(text, lambda: any(text in one["message"] for one in self.plane.items(self.namespace, "events")))

    def evict(self, pod: Resource) -> int:
        """Returns the HTTP status of an eviction."""
        name = pod["metadata"]["name"]
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        try:
            self.plane.call("POST", f"/api/v1/namespaces/{self.namespace}/pods/{name}/eviction", eviction)
        except urllib.error.HTTPError as error:
            return error.code
        return 201


@pytest.fixture
def release(plane: ControlPlane) -> Iterator[Release]:
    release = Release(plane, f"llm-{next(_numbers)}")
    plane.call("POST", "/api/v1/namespaces", {"metadata": {"name": release.namespace}})
    release.enforce("privileged")
    for zone in "aabbcc":
        plane.call("POST", "/api/v1/persistentvolumes", volume(zone))
    yield release
    plane.call("DELETE", f"/api/v1/namespaces/{release.namespace}")
    wait_until("the GPUs are free", lambda: not plane.items(release.namespace, "pods"))


def test_a_region_is_installed_upgraded_rolled_back_and_uninstalled(release: Release) -> None:
    release.deploy("install")
    release.wait_for_image("0.2.0")
    assert release.machines("node") == GPU_MACHINES
    assert sorted(MACHINES[name][0] for name in release.machines("coordinator")) == ["a", "b", "c"]

    pods = [pod["metadata"]["uid"] for pod in release.pods("coordinator") + release.pods("node")]
    release.deploy("upgrade", "deployments: {chat: {model: Qwen/Qwen3-8B}}")
    assert len(release.machines("deployer")) == 1
    assert [pod["metadata"]["uid"] for pod in release.pods("coordinator") + release.pods("node")] == pods

    release.deploy("upgrade", "{image: {tag: 0.2.0}, deployments: {chat: {model: Qwen/Qwen3-32B}}}")
    release.wait_for_image("0.2.0")
    release.helm("rollback", "helixflow", "--wait")
    release.wait_for_image("0.2.0")

    release.deploy("upgrade", "coordinators: {ids: [1, 2, 3, 4, 5]}")
    assert len(release.machines("coordinator")) == 5
    release.helm("uninstall", "helixflow", "--wait")
    wait_until("the pods are gone", lambda: not release.pods("coordinator") + release.pods("node"))
    (hook,) = release.plane.call("GET", f"/apis/batch/v1/namespaces/{release.namespace}/jobs")["items"]
    assert hook["spec"]["ttlSecondsAfterFinished"]
    assert len(release.plane.items(release.namespace, "persistentvolumeclaims")) == 5


@pytest.mark.parametrize("name", ["istio", "further region", "everything"])
def test_each_configuration_is_accepted_and_scheduled(release: Release, name: str) -> None:
    shared = {"storageClassName": "", "accessModes": ["ReadOnlyMany"]}
    models = shared | {"capacity": {"storage": "1Gi"}, "nfs": {"server": "files.example", "path": "/models"}}
    release.plane.call("POST", "/api/v1/persistentvolumes", {"metadata": {"generateName": "models-"}, "spec": models})
    claim = shared | {"resources": {"requests": {"storage": "1Gi"}}}
    path = f"/api/v1/namespaces/{release.namespace}/persistentvolumeclaims"
    release.plane.call("POST", path, {"metadata": {"name": "models"}, "spec": claim})
    # No controller gives the load balancers their addresses, which --wait would wait for.
    for command in ["install", "upgrade"]:
        assert "warning" not in release.deploy(command, *CONFIGURATIONS[name], waits=False).lower()
    coordinators = {"istio": 3, "further region": 2, "everything": 5}[name]
    nodes = ["cpu", "nvidia"] if name == "everything" else GPU_MACHINES
    wait_until("the coordinators are bound", lambda: len(release.machines("coordinator")) == coordinators)
    wait_until("the nodes are bound", lambda: release.machines("node") == nodes)


def test_pod_security_restricted_admits_all_pods_except_nodes_that_set_clocks(release: Release) -> None:
    release.enforce("restricted")
    release.deploy("install", waits=False)
    release.wait_for_event('violates PodSecurity "restricted')
    assert release.pods("node") == []
    release.deploy("upgrade", *CONFIGURATIONS["unprivileged"], "deployments: {chat: {model: Qwen/Qwen3-8B}}")
    release.wait_for_image("0.2.0")
    assert len(release.machines("deployer")) == 1


def test_nvidia_pods_need_the_runtime_class_unless_their_pool_clears_it(release: Release) -> None:
    release.plane.call("DELETE", "/apis/node.k8s.io/v1/runtimeclasses/nvidia")
    try:
        release.deploy("install", waits=False)
        release.wait_for_event('RuntimeClass "nvidia" not found')
        release.deploy("upgrade", "nodes: {pools: {nvidia: {runtimeClassName: '', gpus: 8}}}")
        release.wait_for_image("0.2.0")
    finally:
        release.plane.apply(RUNTIME_CLASS)


def test_a_component_overrides_a_variable_and_a_volume_of_all_pods(release: Release) -> None:
    def values(value: str) -> Resource:
        return {
            "env": [{"name": "HOME", "value": value}, {"name": "AWS_ACCESS_KEY_ID", "value": value}],
            "volumes": [{"name": "credentials", "secret": {"secretName": value}}],
            "volumeMounts": [{"name": "credentials", "mountPath": "/credentials"}],
        }

    release.deploy("install", json.dumps(values("all") | {"coordinators": values("own")}))
    for component, value in [("coordinator", "own"), ("node", "all")]:
        spec = release.pods(component)[0]["spec"]
        assert all(one in spec["containers"][0]["env"] for one in values(value)["env"])
        assert [one["secret"]["secretName"] for one in spec["volumes"] if one["name"] == "credentials"] == [value]


def test_only_one_coordinator_is_evicted_at_a_time(release: Release) -> None:
    release.deploy("install")
    first, second, _ = release.pods("coordinator")
    # The machines of its zone are cordoned, so the evicted pod cannot return.
    zone = MACHINES[first["spec"]["nodeName"]][0]
    machines = [f"/api/v1/nodes/{name}" for name, (own, _, _) in MACHINES.items() if own == zone]
    try:
        for path in machines:
            release.plane.call("PATCH", path, {"spec": {"unschedulable": True}})
        wait_until("the first eviction", lambda: release.evict(first) == 201)
        assert release.evict(second) == 429
    finally:
        for path in machines:
            release.plane.call("PATCH", path, {"spec": {"unschedulable": False}})
