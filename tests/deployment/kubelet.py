"""Runs the pods of a rendered chart as local processes, with their own commands, variables, files and probes.

Each pod has a loopback address in place of its names, and a folder for each volume. Certificates are issued as
cert-manager would. Images, security contexts, network policies and sidecars have no effect here. It covers what one
real node cannot show, such as several regions, and what must be checked without root; verify_pods.py has the rest.
"""

import base64
import datetime
import functools
import itertools
import os
import re
import shlex
import shutil
import subprocess
import urllib.request
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from processes import PATIENCE_SECONDS, binary, running, wait_until

Resource = dict[str, Any]

USAGES = {"server auth": ExtendedKeyUsageOID.SERVER_AUTH, "client auth": ExtendedKeyUsageOID.CLIENT_AUTH}
PROBE_SECONDS = 5

# Test runs at the same time differ in their process ids.
_addresses = (f"127.{1 + os.getpid() % 250}.{os.getpid() // 250 % 250}.{last}" for last in itertools.count(1))


def of_kind(resources: list[Resource], kind: str) -> list[Resource]:
    return [resource for resource in resources if resource["kind"] == kind]


class Authority:
    """An issuer of cert-manager."""

    def __init__(self) -> None:
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "authority")])
        self.pem = self._sign(self.name, self.key, [x509.BasicConstraints(ca=True, path_length=None)])

    def _sign(self, subject: x509.Name, key: ec.EllipticCurvePrivateKey, extensions: list[x509.ExtensionType]) -> str:
        now = datetime.datetime.now(datetime.UTC)
        until = now + datetime.timedelta(days=1)
        builder = x509.CertificateBuilder(self.name, subject, key.public_key(), x509.random_serial_number(), now, until)
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        return builder.sign(self.key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()

    def issue(self, spec: Resource) -> dict[str, str]:
        """Returns the Secret of a Certificate."""
        key = ec.generate_private_key(ec.SECP256R1())
        subject = [x509.NameAttribute(NameOID.ORGANIZATION_NAME, name) for name in spec["subject"]["organizations"]]
        names = [*map(x509.UniformResourceIdentifier, spec["uris"]), *map(x509.DNSName, spec.get("dnsNames", []))]
        usages = x509.ExtendedKeyUsage([USAGES[usage] for usage in spec["usages"] if usage in USAGES])
        pem = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        certificate = self._sign(x509.Name(subject), key, [x509.SubjectAlternativeName(names), usages])
        return {"ca.crt": self.pem, "tls.crt": certificate, "tls.key": pem.decode()}


@dataclass
class World:
    """What the Kubernetes clusters of one test share."""

    folder: Path
    stack: ExitStack
    authority: Authority = field(default_factory=Authority)
    # The addresses of pods, by the names that their Services give them.
    hosts: dict[str, str] = field(default_factory=dict)


class Release:
    """The resources of one release, and its pods. Each DaemonSet has a pod on each of `machines`."""

    def __init__(self, world: World, resources: list[Resource], machines: tuple[str, ...] = ()) -> None:
        self.world = world
        self.files: dict[str, dict[str, str]] = {}
        self.secrets: dict[str, dict[str, str]] = {}
        (workload,) = of_kind(resources, "StatefulSet")
        names = [f"{workload['metadata']['name']}-{ordinal}" for ordinal in range(workload["spec"]["replicas"])]
        self.coordinators = [Pod(self, name, workload) for name in names]
        self.nodes = [Pod(self, name, pool) for pool in of_kind(resources, "DaemonSet") for name in machines]
        for service, pod in itertools.product(of_kind(resources, "Service"), self.coordinators):
            if service["spec"]["selector"] == {"statefulset.kubernetes.io/pod-name": pod.name}:
                metadata = service["metadata"]
                world.hosts[f"{metadata['name']}.{metadata['namespace']}.svc.cluster.local"] = pod.address
                if host := metadata.get("annotations", {}).get("external-dns.kubernetes.io/hostname"):
                    world.hosts[host] = pod.address
        self.apply(resources)

    @property
    def pods(self) -> list["Pod"]:
        return self.coordinators + self.nodes

    def apply(self, resources: list[Resource]) -> None:
        """Takes new ConfigMaps, and renews all certificates."""
        self.files = {found["metadata"]["name"]: found["data"] for found in of_kind(resources, "ConfigMap")}
        for found in of_kind(resources, "Secret"):
            data = {key: base64.b64decode(value).decode() for key, value in found["data"].items()}
            self.secrets.setdefault(found["metadata"]["name"], data)
        for spec in [found["spec"] for found in of_kind(resources, "Certificate") if not found["spec"].get("isCA")]:
            self.secrets[spec["secretName"]] = self.world.authority.issue(spec)
        for pod in self.pods:
            if pod.process:
                pod.write_volumes()

    def content(self, volume: Resource) -> dict[str, str]:
        """Returns the files that Kubernetes puts into a volume."""
        if "configMap" in volume:
            return self.files[volume["configMap"]["name"]]
        if "secret" in volume:
            return self.secrets[volume["secret"]["secretName"]]
        sources = [source["secret"] for source in volume.get("projected", {}).get("sources", [])]
        return {item["path"]: self.secrets[one["name"]][item["key"]] for one in sources for item in one["items"]}


class Pod:
    def __init__(self, release: Release, name: str, workload: Resource) -> None:
        self.release, self.name = release, name
        self.spec = workload["spec"]["template"]["spec"]
        (self.container,) = self.spec["containers"]
        containers = [*self.spec.get("initContainers", []), self.container]
        self.mounts = {one["mountPath"]: one["name"] for each in containers for one in each.get("volumeMounts", [])}
        self.address = next(_addresses)
        self.folder = release.world.folder / workload["metadata"]["name"] / name
        self.log = self.folder / "log"
        self.process: subprocess.Popen[bytes] | None = None
        self.is_injected = workload["spec"]["template"]["metadata"]["labels"]["sidecar.istio.io/inject"] == "true"

    def local(self, text: str) -> str:
        """Replaces the paths, names and addresses of the pod by those on this machine."""
        known = {path: str(self.folder / name) for path, name in self.mounts.items()}
        # The test's own files may be below a mount path.
        known = {str(self.release.world.folder): str(self.release.world.folder)} | known
        known |= self.release.world.hosts | dict.fromkeys(["0.0.0.0", "127.0.0.1", "[::]"], self.address)
        return re.sub("|".join(map(re.escape, known)), lambda found: known[found[0]], text)

    def write_volumes(self) -> None:
        for name in self.mounts.values():
            (self.folder / name).mkdir(parents=True, exist_ok=True)
        for volume in self.spec["volumes"]:
            for name, text in self.release.content(volume).items():
                path = self.folder / volume["name"] / name
                path.parent.mkdir(exist_ok=True)
                path.with_suffix(".new").write_text(self.local(text) if "configMap" in volume else text)
                path.with_suffix(".new").replace(path)

    def command(self, container: Resource, arguments: list[str]) -> list[str]:
        """Returns the command that runs the container's program with its variables and no others."""
        fields = {"metadata.name": self.name, "spec.nodeName": self.name, "status.podIP": self.address}
        fields["metadata.annotations['sidecar.istio.io/status']"] = "{}" if self.is_injected else ""
        variables: dict[str, str] = {}

        def expand(text: str) -> str:
            return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], self.local(text))

        for variable in container["env"]:
            match variable:
                case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                    variables[variable["name"]] = fields[path]
                case {"valueFrom": {"secretKeyRef": {"name": secret, "key": key}}}:
                    variables[variable["name"]] = self.release.secrets[secret][key]
                case _:
                    variables[variable["name"]] = expand(variable["value"])
        program = [str(binary()) if word == "helixflow" else word for word in container["command"]]
        return ["env", "-i", *map("=".join, variables.items()), *program, *map(expand, arguments)]

    def start(self) -> subprocess.Popen[bytes]:
        """Starts the init containers and then the container, without waiting. What ends is not restarted."""
        for volume in self.spec["volumes"]:
            if "emptyDir" in volume and (self.folder / volume["name"]).exists():
                shutil.rmtree(self.folder / volume["name"])
        self.write_volumes()
        containers = [*self.spec.get("initContainers", []), self.container]
        *first, last = [shlex.join(self.command(container, container["args"])) for container in containers]
        script = " && ".join([*first, f"exec {last}"])
        self.process = self.release.world.stack.enter_context(running(["sh", "-c", script], self.log))
        return self.process

    def stop(self) -> None:
        assert self.process
        self.process.terminate()
        assert self.process.wait(self.spec["terminationGracePeriodSeconds"]) == 0
        self.process = None

    def probe(self, name: str) -> bool:
        assert self.process
        assert self.process.poll() is None, f"{self.name} has ended"
        probe = self.container[name]["httpGet"]
        (port,) = [port["containerPort"] for port in self.container["ports"] if port["name"] == probe["port"]]
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            opener.open(f"http://{self.address}:{port}{probe['path']}", timeout=PROBE_SECONDS).close()
        except OSError:
            return False
        return True

    def wait_for(self, *probes: str) -> None:
        for name in probes or ("startupProbe", "livenessProbe", "readinessProbe"):
            wait_until(f"{name} of {self.name} succeeds", functools.partial(self.probe, name))

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Runs `helixflow` as `kubectl exec` would."""
        command = [*self.command(self.container, []), *arguments]
        return subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False)

    def output(self, *arguments: str) -> str:
        result = self.run(*arguments)
        assert result.returncode == 0, result.stderr
        return result.stdout
