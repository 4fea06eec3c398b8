"""A stand-in for a cloud, in which the scripts of Terraform's user data run with the real binary.

A machine is a folder and a loopback address. Its PATH has only stand-ins and harmless tools; its curl is the real one,
with every URL turned to a server in this process, which plays the metadata service and the secret store.
"""

import base64
import hashlib
import json
import os
import re
import shlex
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import yaml

from processes import PATIENCE_SECONDS, binary, program, running, wait_until

ACCOUNTS = ("coordinator", "node", "node2", "node3", "node4")
ROLES = (*ACCOUNTS, "operator")
SECRETS = {
    "aws": {role: f"arn:aws:secretsmanager:west:123456789012:secret:{role}" for role in ROLES},
    "azure": {role: f"https://{role}.vault.azure.net/secrets/join-token" for role in ROLES},
    "gcp": {role: f"projects/example/secrets/{role}" for role in ROLES},
}
IDENTITIES = {account: account for account in ACCOUNTS}
PACKAGE = b"the package"
PACKAGE_URL = "https://downloads.example/helixflow.deb"
PACKAGE_SHA256 = hashlib.sha256(PACKAGE).hexdigest()
SCRIPT = "/usr/local/sbin/helixflow-machine"
PER_BOOT = "/var/lib/cloud/scripts/per-boot/helixflow"
TOOLS = "bash cut jq ln mktemp openssl rm sed sha256sum sleep timeout touch uname".split()
# Each credential of a role is this and the role.
CREDENTIAL = "credential-of-"

Answer = tuple[int, Any]


class Machine:
    """The files of one machine's user data, moved into a folder."""

    def __init__(self, cloud: "Cloud", name: str, folder: Path) -> None:
        planned = cloud.planned["machines"][name]
        self.folder, self.role, self.log = folder, planned["role"], folder / "boot.log"
        self.network = cloud.network
        self.address = self.moved(planned["address"])
        self.certificate = folder / "helixflow" / self.role / "certificate.pem"
        self.processes, self.starts_services, self.is_started = ExitStack(), True, False
        self.environment = {"PATH": str(folder / "bin"), "TMPDIR": str(folder), "PAUSE_SECONDS": "0.5"}
        self.environment["ATTEMPTS"] = str(int(2 * PATIENCE_SECONDS))
        for file in yaml.safe_load(cloud.planned["cloud_init"][name])["write_files"]:
            self.write(Path(self.moved(file["path"])), self.moved(file["content"]), int(file["permissions"], 8))
        self.write_stand_ins(cloud.url)

    def moved(self, text: str) -> str:
        text = re.sub(r"/(etc|var/lib)/helixflow/", f"{self.folder}/helixflow/", text)
        text = re.sub(r"/(usr/local|etc/apt|etc/needrestart|etc/systemd|var/lib/cloud)/", rf"{self.folder}\g<0>", text)
        return text.replace("10.64.", self.network)

    def write(self, path: Path, content: str, mode: int) -> None:
        assert path.is_relative_to(self.folder), f"{path} would be written on this machine: add its folder to `moved`"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content)
        path.chmod(mode)

    def write_stand_ins(self, url: str) -> None:
        stand_ins = {
            "curl": f"""for word; do words+=("$(sed -E 's,^https?://,{url}/,' <<<"$word")"); done
                exec {program("curl")} --disable "${{words[@]}}" """,
            "helixflow": f"""[[ $* == *--advertise* ]] && set -- "$@" --dir {self.folder}/helixflow
                exec {binary()} "$@" """,
            # The test starts the service. Like systemctl, this returns once it listens.
            "systemctl": f"""[[ $* == "enable --now helixflow-{self.role}" ]] || exit 0
                touch {self.folder}/enabled
                timeout {PATIENCE_SECONDS} bash -c 'until [[ -f {self.folder}/started ]]; do sleep 0.1; done' """,
            # Makes a virtual environment, whose programs are links to this stand-in.
            "python3": f"""[[ $1 == -m ]] || exit 0
                {program("mkdir")} -p "$3/bin" {self.folder}/usr/local/bin
                ln -sf "$0" "$3/bin/pip" && ln -sf "$0" "$3/bin/vllm" """,
            **dict.fromkeys(["apt-get", "dpkg", "nvidia-smi", "rmmod"], ""),
        }
        for name, script in stand_ins.items():
            record = f'#!/bin/bash\necho "{name} $*" >>{self.folder}/calls\n'
            self.write(self.folder / "bin" / name, record + script, 0o755)
        for tool in TOOLS:
            (self.folder / "bin" / tool).symlink_to(program(tool))

    def calls(self) -> str:
        """Returns the command lines of the stand-ins so far."""
        return (self.folder / "calls").read_text()

    def command(self, *words: str, **environment: str) -> list[str]:
        variables = [f"{name}={value}" for name, value in (self.environment | environment).items()]
        return [program("env"), "-i", *variables, *words]

    def finish(self, command: list[str], succeeds: bool = True) -> str:
        done = subprocess.run(command, check=False, input="", capture_output=True, text=True, timeout=PATIENCE_SECONDS)
        assert (done.returncode == 0) == succeeds, done.stdout + done.stderr
        return done.stdout if succeeds else done.stderr

    def run(self, *arguments: str) -> str:
        return self.finish(self.command(self.moved(SCRIPT), *arguments))

    def renew(self) -> str:
        return self.finish(self.command(*self.unit_value("helixflow-tokens.service", "ExecStart").split()))

    def give_up(self) -> str:
        """Boots, expects that to fail, and returns what was said."""
        said = self.finish(self.command(self.moved(PER_BOOT), ATTEMPTS="2", PAUSE_SECONDS="0"), succeeds=False)
        assert "after 2 attempts" in said
        return said

    def unit_value(self, unit: str, key: str) -> str:
        return Path(self.moved(f"/etc/systemd/system/{unit}")).read_text().split(f"{key}=")[1].splitlines()[0]

    def start_enabled_service(self) -> None:
        if self.is_started or not (self.folder / "enabled").exists():
            return
        self.is_started = True
        if self.starts_services:
            file = Path(self.unit_value(f"helixflow-{self.role}.service.d/settings.conf", "EnvironmentFile"))
            settings = dict(line.split("=", 1) for line in shlex.split(file.read_text()))
            ports = {"GRPC": 7100, "RAFT": 7200, "HTTP": 7300, "API": 8000}
            ports = ports if self.role == "coordinator" else {"GRPC": 7400, "HTTP": 7500}
            settings |= {f"HELIXFLOW_CONFIG__{key}__LISTEN": f"{self.address}:{port}" for key, port in ports.items()}
            config = f"{self.folder}/helixflow/{self.role}.toml"
            command = self.command(str(binary()), self.role, "run", "--config", config, **settings)
            self.processes.enter_context(running(command, self.folder / "service.log"))
            wait_until("it listens", lambda: socket.create_connection((self.address, ports["GRPC"]))).close()
        (self.folder / "started").touch()

    def occupy_port(self) -> socket.socket:
        return socket.create_server((self.address, 7100))

    def end_certificate(self) -> bytes:
        """Replaces the certificate by one that ends now, and returns that."""
        pem = str(self.certificate)
        ended = self.finish(self.command("openssl", "x509", "-in", pem, "-signkey", pem, "-days", "0"))
        self.certificate.write_text(ended)
        check = self.command("openssl", "x509", "-in", pem, "-checkend", "0")
        wait_until("it has ended", lambda: subprocess.run(check, check=False, capture_output=True).returncode)
        return ended.encode()

    def destroy(self) -> None:
        self.processes.close()


class Cloud(ThreadingHTTPServer):
    """The machines, and the services that they call, with the permissions that the modules grant."""

    def __init__(self, name: str, planned: dict[str, Any], folder: Path) -> None:
        super().__init__(("127.0.0.1", 0), Request)
        self.name, self.planned, self.folder = name, planned, folder
        self.url = f"http://127.0.0.1:{self.server_port}"
        # Other runs of these tests use the same ports.
        self.network = f"127.{1 + os.getpid() % 250}."
        self.machines: list[Machine] = []
        self.package = PACKAGE
        self.broken: str | None = None
        self.versions: dict[str, list[str]] = {role: [] for role in ROLES}
        self.destroyed: dict[str, set[int]] = {role: set() for role in ROLES}
        self.refused: list[str] = []
        self.lock = threading.Lock()

    def machine(self, name: str) -> Machine:
        self.machines.append(Machine(self, name, self.folder / f"machine-{len(self.machines)}"))
        return self.machines[-1]

    def boot(self, *machines: Machine) -> None:
        """Boots machines at the same time, and waits until all are in the cluster."""
        boots = [one.processes.enter_context(running(one.command(one.moved(PER_BOOT)), one.log)) for one in machines]

        def have_ended() -> bool:
            for one in machines:
                one.start_enabled_service()
            return all(boot.poll() is not None for boot in boots)

        wait_until("the machines have booted", have_ended)
        assert [boot.returncode for boot in boots] == [0] * len(boots)

    def join_as_operator(self, at: Machine) -> str:
        join = [str(binary()), "join", f"{at.address}:7100", "--name", "ann"]
        return at.finish(at.command(*join, HOME=str(self.folder), HELIXFLOW_JOIN_TOKEN=self.versions["operator"][-1]))

    def count_writes(self, action: Callable[[], object]) -> int:
        before = sum(map(len, self.versions.values()))
        action()
        return sum(map(len, self.versions.values())) - before

    def secrets_given(self) -> list[str]:
        return [CREDENTIAL, *(token.split(".")[1] for tokens in self.versions.values() for token in tokens)]


class Request(BaseHTTPRequestHandler):
    """Answers as the clouds' documented interfaces do. The path begins with the host that the script has named."""

    server: Cloud

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        call = f"{self.command} {self.path[1:]}"
        is_metadata = self.path.startswith(("/169.254.169.254/", "/metadata.google.internal/"))
        answer: object
        with self.server.lock:
            if call == f"GET {PACKAGE_URL.removeprefix('https://')}":
                status, answer = 200, self.server.package
            elif self.server.broken == ("metadata" if is_metadata else "store"):
                status, answer = (404, b"") if is_metadata else (403, {"error": {"code": "Forbidden"}})
            else:
                cloud = {"aws": self.aws, "azure": self.azure, "gcp": self.gcp}[self.server.name]
                status, answer = cloud(call, json.loads(body or "{}")) or self.refuse(call)
        content = answer if isinstance(answer, bytes) else json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_POST = do_PUT = do_GET  # noqa: N815

    def log_message(self, format: str, *args: Any) -> None:
        """Keeps the requests out of the test's output."""

    def refuse(self, call: str) -> Answer:
        self.server.refused.append(call)
        return 403, {}

    def is_from(self, role: str) -> bool:
        shown = self.headers.get("X-Amz-Security-Token") or self.headers.get("Authorization", "").removeprefix(
            "Bearer "
        )
        return shown == CREDENTIAL + role

    def read(self, role: str, found: Callable[[str], object], empty: Answer) -> Answer | None:
        versions = self.server.versions[role]
        if not self.is_from(role):
            return None
        return (200, found(versions[-1])) if versions else empty

    def write(self, role: str, token: str) -> Answer | None:
        if not (self.is_from("coordinator") and self.headers["Content-Type"].startswith("application/")):
            return None
        self.server.versions[role].append(token)
        return 200, {"name": f"projects/1/secrets/{role}/versions/{len(self.server.versions[role])}", "value": token}

    def aws(self, call: str, body: dict[str, Any]) -> Answer | None:
        if call == "PUT 169.254.169.254/latest/api/token" and self.headers["X-aws-ec2-metadata-token-ttl-seconds"]:
            return 200, b"session"
        found = re.fullmatch(r"GET 169.254.169.254/latest/meta-data/iam/security-credentials/(\w+)", call)
        if found and self.headers["X-aws-ec2-metadata-token"] == "session":
            return 200, {"AccessKeyId": "ID", "SecretAccessKey": CREDENTIAL + "a/key+", "Token": CREDENTIAL + found[1]}
        _, _, _, region, _, _, role = body["SecretId"].split(":")
        signed = rf"AWS4-HMAC-SHA256 Credential=ID/\d+/{region}/secretsmanager/aws4_request, .*x-amz-target.*"
        if call != f"POST secretsmanager.{region}.amazonaws.com/" or not re.match(
            signed, self.headers["Authorization"]
        ):
            return None
        action = self.headers["X-Amz-Target"]
        if action == "secretsmanager.GetSecretValue":
            return self.read(
                role, lambda token: {"SecretString": token}, (400, {"__type": "ResourceNotFoundException"})
            )
        # Replicas cannot be written.
        if action == "secretsmanager.PutSecretValue" and region == "west" and len(body["ClientRequestToken"]) >= 32:
            return self.write(role, body["SecretString"])
        return None

    def azure(self, call: str, body: dict[str, Any]) -> Answer | None:
        query = r"api-version=2018-02-01&resource=https%3A%2F%2Fvault.azure.net&client_id=(\w+)"
        found = re.fullmatch(rf"GET 169.254.169.254/metadata/identity/oauth2/token\?{query}", call)
        if found and self.headers["Metadata"] == "true":
            return 200, {"access_token": CREDENTIAL + found[1]}
        found = re.fullmatch(r"(GET|PUT) (\w+).vault.azure.net/secrets/join-token\?api-version=7.4", call)
        if found and found[1] == "GET":
            return self.read(found[2], lambda token: {"value": token}, (404, {"error": {"code": "SecretNotFound"}}))
        return self.write(found[2], body["value"]) if found else None

    def gcp(self, call: str, body: dict[str, Any]) -> Answer | None:
        found = re.fullmatch(
            r"GET metadata.google.internal/computeMetadata/v1/instance/service-accounts/(\w+)/token", call
        )
        if found and self.headers["Metadata-Flavor"] == "Google":
            return 200, {"access_token": CREDENTIAL + found[1]}
        secret = r"secretmanager.googleapis.com/v1/projects/example/secrets/(\w+)"
        if found := re.fullmatch(rf"GET {secret}/versions/latest:access", call):
            empty = 404, {"error": {"code": 404, "status": "NOT_FOUND"}}
            return self.read(
                found[1], lambda token: {"payload": {"data": base64.b64encode(token.encode()).decode()}}, empty
            )
        if found := re.fullmatch(rf"POST {secret}:addVersion", call):
            return self.write(found[1], base64.b64decode(body["payload"]["data"]).decode())
        found = re.fullmatch(rf"POST {secret}/versions/(\d+):destroy", call)
        if found and self.is_from("coordinator") and 0 < int(found[2]) < len(self.server.versions[found[1]]):
            self.server.destroyed[found[1]].add(int(found[2]))
            return 200, {}
        return None


@contextmanager
def running_cloud(name: str, planned: dict[str, Any], folder: Path) -> Iterator[Cloud]:
    """Serves during a `with` block, then destroys the machines."""
    with Cloud(name, planned, folder) as cloud:
        threading.Thread(target=cloud.serve_forever, daemon=True).start()
        try:
            yield cloud
        finally:
            for machine in cloud.machines:
                machine.destroy()
            cloud.shutdown()
