"""A cluster with mTLS, formed as docs/operate/cluster.md says, in which each process can run another binary."""

import json
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import time
import tomllib
import urllib.request
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from processes import PATIENCE_SECONDS, free_port, running, wait_until

HOST = "127.0.0.1"
# `init` and `join` derive the other ports of a process from its gRPC port.
PORT_OFFSETS = (100, 200, 900)
# Tiny models load at once, but a restarted node may first have to outlast its lease of ten seconds.
LOAD_SECONDS = 30


class CommandError(OSError):
    """A command of `helixflow` has failed. As an `OSError`, it means "not yet" to `wait_until`."""


def free_grpc_port() -> int:
    while True:
        port = free_port()
        with ExitStack() as probes, suppress(OSError):
            for offset in PORT_OFFSETS:
                probes.enter_context(socket.socket()).bind((HOST, port + offset))
            return port


def has_ended(pidfd: int, within_seconds: float = 0) -> bool:
    return bool(select.select([pidfd], [], [], within_seconds)[0])


def end(pidfd: int, number: signal.Signals) -> None:
    """Sends a signal to a process that may have ended, and waits until it has."""
    with suppress(ProcessLookupError):
        signal.pidfd_send_signal(pidfd, number)

    if not has_ended(pidfd, PATIENCE_SECONDS):
        raise AssertionError(f"a process has not ended within {PATIENCE_SECONDS:.0f} s after {number.name}")


@dataclass
class Machine:
    """A coordinator or a node. They join one after the other, so `number` is also the id that the cluster assigns."""

    role: str
    number: int
    binary: Path
    folder: Path
    port: int = field(default_factory=free_grpc_port)
    lifetime: ExitStack = field(default_factory=ExitStack)

    def __str__(self) -> str:
        return f"{self.role}-{self.number}"

    @property
    def config(self) -> Path:
        return self.folder / str(self) / f"{self.role}.toml"

    def get(self, path: str) -> str:
        """Returns a page of the metrics port."""
        address = tomllib.loads(self.config.read_text(encoding="utf-8"))["http"]["listen"]
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://{address}{path}", timeout=PATIENCE_SECONDS) as response:
            return str(response.read().decode())

    def snapshots_received(self) -> int:
        found = re.search(r"^helixflow_raft_snapshots_received\S* (\d+)", self.get("/metrics"), re.MULTILINE)
        return int(found[1]) if found else 0

    def install(self) -> Path:
        """Returns the path of the machine's own copy of its binary, which a reload runs again."""
        installed = self.folder / str(self) / "helixflow"
        if not (installed.exists() and installed.samefile(self.binary)):
            installed.unlink(missing_ok=True)
            try:
                installed.hardlink_to(self.binary)
            except OSError:
                shutil.copy(self.binary, installed)

        return installed

    def start(self) -> None:
        command: list[str | Path] = [self.install(), self.role, "run", "--config", self.config]
        self.process = self.lifetime.enter_context(running(command, self.folder / f"{self}.log"))
        self.follow(self.process.pid)

    def follow(self, pid: int) -> None:
        """Takes this process for the machine's own. After a reload, it is no child of this script."""
        self.pidfd = os.pidfd_open(pid)
        self.started = time.monotonic()

        self.lifetime.callback(os.close, self.pidfd)
        self.lifetime.callback(end, self.pidfd, signal.SIGTERM)

    def upgrade(self, binary: Path) -> None:
        """Does what `helixflow install` does: it reloads a coordinator, and restarts a node without its engines."""
        self.binary = binary

        if self.role == "coordinator":
            command: list[str | Path] = [self.install(), "coordinator", "reload", "--config", self.config]
            output = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=True)
            self.follow(int(output.stdout.split()[-1]))
        else:
            end(self.pidfd, signal.SIGUSR2)
            self.lifetime.close()
            self.start()

        self.wait_until_ready()

    def wait_until_ready(self) -> None:
        def is_ready() -> bool:
            if has_ended(self.pidfd):
                raise AssertionError(f"{self} has exited: see {self}.log")
            self.get("/readyz/rejoined" if self.role == "coordinator" else "/readyz")
            return True

        wait_until(f"{self} is ready", is_ready)

    def stop(self) -> None:
        """Stops the process, which must not have ended by itself."""
        had_ended = has_ended(self.pidfd)
        self.lifetime.close()
        if had_ended:
            raise AssertionError(f"{self} had exited: see {self}.log")


class Machines:
    """Three coordinators and some nodes, which are stopped when `lifetime` ends."""

    def __init__(self, binary: Path, folder: Path, lifetime: ExitStack, node_tables: str = "", nodes: int = 2) -> None:
        self.binary, self.folder, self.node_tables = binary, folder, node_tables
        # `init` writes the admin's identity into the home directory, which must not be the user's.
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("HELIXFLOW_", "XDG_"))}
        self.environment = inherited | {"HOME": str(folder)}
        self.coordinators = [Machine("coordinator", number, binary, folder) for number in (1, 2, 3)]
        self.nodes = [Machine("node", number, binary, folder) for number in range(1, nodes + 1)]
        self.all = self.coordinators + self.nodes
        for machine in self.all:
            lifetime.push(machine.lifetime)
            self.join(machine)
        wait_until("all coordinators vote", self.all_vote)
        (folder / "authorities.pem").write_text(self.run("certificate", "authorities"), encoding="utf-8")

    def join(self, machine: Machine) -> None:
        first = self.coordinators[0]
        command = ["init"]
        if machine is not first:
            token = self.run("token", "create", "--role", machine.role, via=[first]).strip()
            command = ["join", f"{HOST}:{first.port}", "--token", token]
        place = ["--region", "local", "--advertise", HOST, "--port", str(machine.port)]
        self.execute([self.binary, *command, *place, "--dir", machine.config.parent], self.environment)
        config = machine.config.read_text(encoding="utf-8") + (self.node_tables if machine.role == "node" else "")
        machine.config.write_text(config.replace("0.0.0.0", HOST), encoding="utf-8")
        machine.start()
        machine.wait_until_ready()

    def execute(self, command: Sequence[str | Path], environment: dict[str, str]) -> str:
        try:
            done = subprocess.run(
                command, env=environment, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False
            )
        except subprocess.TimeoutExpired as error:
            raise CommandError(f"`{command[1]}` did not end in {PATIENCE_SECONDS:.0f} s") from error
        if done.returncode != 0:
            raise CommandError(" ".join(done.stderr.split()) or f"exit code {done.returncode}")
        return done.stdout

    def run(self, *arguments: str, binary: Path | None = None, via: Sequence[Machine] = (), key: str = "") -> str:
        """Runs a command once, as the admin or with an API key. By default, the first binary calls all coordinators."""
        environment = self.environment
        if key:
            client = {"HELIXFLOW_API_KEY": key, "HELIXFLOW_AUTHORITIES": str(self.folder / "authorities.pem")}
            environment = environment | client | {"HOME": str(self.folder / "client")}
        endpoints = ",".join(f"{HOST}:{machine.port}" for machine in via or self.coordinators)
        return self.execute([binary or self.binary, *arguments, "--endpoint", endpoints], environment)

    def read(self, *arguments: str, **options: Any) -> Any:
        return json.loads(self.run(*arguments, "--json", **options))

    def all_vote(self) -> bool:
        roles = [member["role"] for member in self.read("coordinator", "list")["members"]]
        return sorted(roles) == ["leader", "voter", "voter"]

    def engines(self) -> set[int]:
        """Returns the process ids of the cluster's stand-in engines."""
        found = set()

        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                program, *arguments = (process / "cmdline").read_bytes().split(b"\0")
                if program == os.fsencode(sys.executable) and os.fsencode(self.folder) in b" ".join(arguments):
                    found.add(int(process.name))

        return found

    def leader(self) -> int:
        return int(self.read("status", "--confirmed")["leader"])

    def wait_for_replicas(self, model: str, count: int) -> None:
        """Waits until each coordinator knows of ready replicas, from reports of the nodes' present processes."""

        def are_ready(coordinator: Machine) -> bool:
            uptimes_ms = {node.number: 1000 * (time.monotonic() - node.started) for node in self.nodes}
            ready = [
                replica
                for node in self.read("status", via=[coordinator])["nodes"]
                if node["report_age_ms"] is not None and node["report_age_ms"] < uptimes_ms[node["id"]]
                for replica in node["replicas"]
                if (replica["model"], replica["phase"]) == (model, "ready")
            ]
            return len(ready) >= count

        wait_until(
            f"{count} replicas of {model} are ready", lambda: all(map(are_ready, self.coordinators)), LOAD_SECONDS
        )
