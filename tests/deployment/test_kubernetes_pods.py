"""The pods of the chart, run as local processes, form one cluster and keep it."""

import functools
import http.client
import json
import shutil
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from charts import BETWEEN_REGIONS, BUILT_IN, CONFIGURATIONS, UNPRIVILEGED, render
from kubelet import Pod, Release, World, of_kind
from processes import PATIENCE_SECONDS, wait_until
from tiny_model import write_tiny_model

NVIDIA_ONLY = "nodes: {pools: {amd: {enabled: false}}}"
# On a busy machine, the default times would begin needless elections.
PATIENT = "coordinators: {config: 'timings = { heartbeat_ms = 150, election_min_ms = 600, election_max_ms = 900 }'}"


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    with ExitStack() as stack:
        yield World(tmp_path, stack)


def start(pods: list[Pod]) -> None:
    """Starts pods at the same time, those with higher ids first."""
    for pod in reversed(pods):
        pod.start()
    for pod in pods:
        pod.wait_for()


def status(pod: Pod) -> Any:
    return json.loads(pod.output("status", "--json"))


def wait_for_voters(pod: Pod, ids: list[int]) -> None:
    def voters() -> list[int]:
        members = json.loads(pod.output("coordinator", "list", "--json"))["members"]
        return [member["id"] for member in members if member["role"] in ["leader", "voter"]]

    wait_until(f"{ids} vote", lambda: voters() == ids)


def complete(pod: Pod, key: str) -> int:
    """Asks for a token as a client of the Service does, and returns the status."""
    context = ssl.create_default_context(cadata=pod.release.world.authority.pem)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    with closing(http.client.HTTPConnection("helixflow.llm.svc")) as client:
        connection = socket.create_connection((pod.address, 8000), PATIENCE_SECONDS)
        client.sock = context.wrap_socket(connection, server_hostname=client.host)
        body = json.dumps({"model": "small", "prompt": "One, two,", "max_tokens": 1})
        client.request(
            "POST", "/v1/completions", body, {"authorization": f"Bearer {key}", "content-type": "application/json"}
        )
        return client.getresponse().status


def wait_for_answer(pod: Pod, key: str) -> None:
    wait_until(f"{pod.name} answers", lambda: complete(pod, key) == 200)


def has_logged(pod: Pod, text: str) -> bool:
    return text in pod.log.read_text()


# With the built-in CA, a pod has no certificate before its cluster runs.
@pytest.mark.parametrize("name", sorted(CONFIGURATIONS.keys() - {"built-in"}))
def test_the_binary_accepts_each_configuration_with_its_variables_and_certificate(world: World, name: str) -> None:
    # Addresses of IPv6 have no place on this machine's loopback network.
    release = Release(world, render(*CONFIGURATIONS[name], "ipv6: false"), ("gpu-1",))
    release.secrets["sentry"] = {"dsn": "http://key@127.0.0.1:9/1\n"}
    world.hosts.setdefault("helixflow-coordinator-eu-1-0.helixflow.example", release.coordinators[0].address)
    for pod in release.pods:
        pod.write_volumes()
        file = pod.command(pod.container, pod.container["args"])[-1].removeprefix("--config=")
        result = pod.run("check", file)
        expected = ("cannot be called", "others can read", "is good")
        assert result.stdout, result.stderr
        assert [line for line in result.stdout.splitlines() if not any(part in line for part in expected)] == []


def test_two_regions_form_a_closed_cluster_that_answers_through_renewals(world: World) -> None:
    small = {"model": str(write_tiny_model(world.folder / "small.gguf")), "replicas": 2}
    models = json.dumps({"deployments": {"small": small}, "apply": {"prune": True, "wait": True}})
    resources = render(BETWEEN_REGIONS, UNPRIVILEGED, NVIDIA_ONLY, PATIENT, models)
    first = Release(world, resources, ("gpu-1", "2"))
    second = Release(world, render(*CONFIGURATIONS["further region"], PATIENT))
    start(first.pods)
    start(second.pods)
    console = first.coordinators[0]
    wait_for_voters(console, [1, 2, 3, 4, 5])
    job = Pod(first, "deployer", of_kind(resources, "Job")[0])
    assert job.start().wait(PATIENCE_SECONDS) == 0, job.log.read_text()
    key = console.output("key", "create", "acme").strip()
    wait_for_answer(second.coordinators[1], key)
    assert complete(console, "none") == 401

    first.apply(resources)
    for pod in first.pods:
        wait_until(f"{pod.name} has a new certificate", functools.partial(has_logged, pod, "certificate replaced"))
    for pod in first.coordinators:
        wait_for_answer(pod, key)
    assert len(status(console)["nodes"]) == 2

    identity = world.folder / "ann.pem"
    identity.write_text("".join(first.secrets["helixflow-operator-ann"].values()))
    console.output("model", "scale", "small", "1", "--identity", str(identity))


def test_a_first_coordinator_without_its_volume_founds_no_second_cluster_and_is_replaced(world: World) -> None:
    release = Release(world, render(*CONFIGURATIONS["istio"], NVIDIA_ONLY, PATIENT), ("gpu-1",))
    lost, second, third = release.coordinators
    start(release.pods)
    wait_for_voters(second, [1, 2, 3])
    second.output("key", "create", "acme")
    keys = second.output("key", "list")
    for pod in release.coordinators:
        pod.stop()
    shutil.rmtree(lost.folder / "data")

    init = lost.spec["initContainers"][-1]
    alone = lost.run(*lost.command(init, init["args"])[-len(init["args"]) :], "--wait=0")
    assert alone.returncode != 0
    assert "does not answer" in alone.stderr

    second.start()
    second.wait_for("startupProbe")
    assert not second.probe("readinessProbe"), "an update would go on without a majority"
    assert lost.start().wait(PATIENCE_SECONDS) != 0
    assert "helixflow coordinator remove 1" in lost.log.read_text()

    start([third])
    second.wait_for()
    wait_until("it is removed", lambda: second.run("coordinator", "remove", "1").returncode == 0)
    release.apply(render(*CONFIGURATIONS["istio"], NVIDIA_ONLY, PATIENT, "coordinators: {ids: [4, 2, 3]}"))
    start([lost])
    wait_for_voters(lost, [2, 3, 4])
    assert lost.output("key", "list") == keys


def test_an_open_coordinator_does_not_start_without_its_sidecar(world: World) -> None:
    pod = Release(world, render(*CONFIGURATIONS["istio"])).coordinators[1]
    pod.is_injected = False
    assert pod.start().wait(PATIENCE_SECONDS) != 0
    assert has_logged(pod, "injected no sidecar")


def test_with_the_built_in_ca_pods_enroll_by_their_secrets_and_a_lost_volume_is_noticed(world: World) -> None:
    values = [BUILT_IN, UNPRIVILEGED, NVIDIA_ONLY, PATIENT, "coordinators: {ids: [1, 2]}"]
    release = Release(world, render(*values), ("gpu-1",))
    first, second, node = release.pods
    start(release.pods)
    wait_for_voters(second, [1, 2])
    assert [one["health"] for one in status(first)["nodes"]] == ["live"]

    def enroll(secret: str) -> subprocess.CompletedProcess[str]:
        options = ["--name=ann", "--endpoint=127.0.0.1:7100", f"--secret-file=/run/helixflow/{secret}", "--wait=0"]
        return first.run("certificate", "enroll", *map(first.local, options), f"--output={world.folder}/ann.pem")

    assert "has another secret for a new operator" in enroll("node").stderr
    assert enroll("operator").returncode == 0
    first.output("key", "create", "acme", f"--identity={world.folder}/ann.pem")
    audit = first.output("audit", "--json")
    assert "Enroll" in audit
    told = audit + "".join(pod.log.read_text() for pod in release.pods)
    assert not any(secret in told for secret in release.secrets["helixflow-enrollment"].values())

    node.stop()
    first.stop()
    shutil.rmtree(first.folder / "data")
    assert first.start().wait(PATIENCE_SECONDS) != 0
    assert has_logged(first, "helixflow coordinator remove 1")
