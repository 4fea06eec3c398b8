"""One real Kubernetes node: a kubelet with containerd, kube-proxy and CoreDNS. It needs `container_host.sh`."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import yaml

from charts import FOLDER
from control_plane import ControlPlane, control_plane
from kubelet import Resource
from processes import program, running, wait_until

MACHINE = "gpu-1"
ADDRESS = "10.213.0.1"
PODS = "10.214.0.0/24"
REPOSITORY = "localhost/helixflow"


def _shell(script: str, folder: Path) -> None:
    result = subprocess.run(
        ["bash", "-eo", "pipefail", "-c", script], cwd=folder, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr


def _load(image: str) -> str:
    return f"docker save {image} | ctr --namespace k8s.io images import -"


def build_image(binary: Path, tag: str, folder: Path) -> None:
    """Builds the chart's Dockerfile on a base with this machine's glibc and BusyBox, so no registry is needed."""
    base, context = folder / f"base-{tag}", folder / f"context-{tag}"
    libraries = re.findall(r"/\S+", subprocess.check_output(["ldd", binary], text=True))
    for file in map(Path, [*libraries, "/etc/ssl/certs/ca-certificates.crt"]):
        (base / file.parent.relative_to("/")).mkdir(parents=True, exist_ok=True)
        shutil.copy(file, base / file.relative_to("/"))
    (base / "bin").mkdir()
    context.mkdir()
    shutil.copy(program("busybox"), base / "bin")
    for name in ["cat", "env", "sh", "tar", "tee", "test"]:
        (base / "bin" / name).symlink_to("busybox")
    subprocess.run(["strip", "-o", context / "helixflow", binary], check=True)
    image = f"{REPOSITORY}:{tag}"
    script = f"""
        tar -c . | docker import --change 'ENV PATH=/usr/local/bin:/bin' - localhost/base:{tag}
        docker build --network=none --file '{FOLDER}/Dockerfile' \
            --build-arg BASE=localhost/base:{tag} --tag {image} '{context}'
        {_load(image)}
    """
    _shell(script, base)


def _prepare(folder: Path) -> None:
    """Gives containerd the image of a pod's sandbox and a network plugin."""
    (folder / "pause").mkdir()
    shutil.copy(program("busybox"), folder / "pause/sleep")
    entrypoint = """'ENTRYPOINT ["/sleep", "1000000"]'"""
    _shell(f"tar -C pause -c . | docker import --change {entrypoint} - localhost/pause:1", folder)
    _shell(_load("localhost/pause:1"), folder)
    addresses = {"type": "host-local", "subnet": PODS}
    bridge = {"type": "bridge", "isDefaultGateway": True, "hairpinMode": True, "ipam": addresses}
    network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}
    Path("/etc/cni/net.d/00-pods.conflist").write_text(json.dumps(network))


def _commands(plane: ControlPlane) -> dict[str, list[str]]:
    settings: Resource = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "clusterDNS": [ADDRESS],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        # Only the API server reaches this network.
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        # The kubelet shares the machine's memory and disk, and must not manage them.
        "cgroupsPerQOS": False,
        "enforceNodeAllocatable": [],
        "evictionHard": {"nodefs.available": "1Gi"},
        "failSwapOn": False,
        "imageGCHighThresholdPercent": 100,
        "maxOpenFiles": 4096,
        "oomScoreAdj": 0,
    }
    kubelet, dns = plane.folder / "kubelet.yaml", plane.folder / "Corefile"
    kubelet.write_text(yaml.safe_dump(settings))
    dns.write_text(f"cluster.local {{\nbind {ADDRESS}\nkubernetes {{\nkubeconfig {plane.kubeconfig} test\n}}\n}}\n")
    access = f"--kubeconfig={plane.kubeconfig}"
    labels = "--node-labels=topology.kubernetes.io/zone=a"
    return {
        "kubelet": [access, f"--config={kubelet}", f"--node-ip={ADDRESS}", labels],
        "kube-proxy": [access, f"--cluster-cidr={PODS}", "--conntrack-max-per-core=0", "--oom-score-adj=0"],
        "coredns": [f"-conf={dns}"],
    }


@contextmanager
def real_node(folder: Path) -> Iterator[ControlPlane]:
    assert Path("/run/earlier-cgroups").exists(), "a kubelet would change this machine: run make verify-kubernetes"
    _prepare(folder)
    with control_plane(folder) as plane, ExitStack() as stack:
        for name, arguments in _commands(plane).items():
            stack.enter_context(running([program(name), *arguments], folder / f"{name}.log"))

        def is_ready() -> bool:
            conditions = plane.call("GET", f"/api/v1/nodes/{MACHINE}")["status"].get("conditions", [])
            return any((one["type"], one["status"]) == ("Ready", "True") for one in conditions)

        wait_until("the node is ready", is_ready)
        yield plane
