"""A coordinator and a node on this machine, set up as in the tutorial, but in a folder and with read-only GPUs."""

import json
import os
import ssl
import subprocess
import sys
import urllib.request
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from card.client import TIMEOUT_SECONDS, Endpoint, Json
from card.daemons import Daemon, free_port, wait_for
from card.report import TrialError

MODEL = "card"
TENANT = "agents"
# The distances of the other ports from the one that `helixflow init` gets.
RAFT_PORT = 100
METRICS_PORT = 200
NODE_PORT = 300
NODE_METRICS_PORT = 400
API_PORT = 900
JOIN_SECONDS = 60
TOKENS_PER_KV_PAGE = 64
# The leader logs each quick check only at this level.
LOG_FILTER = "info,openraft=error,tk_encode=error,helixflow_gateway::checks=debug"


@dataclass(frozen=True)
class Engine:
    """A running vLLM, as its node has recorded it."""

    pid: int
    # Requests to this endpoint bypass HelixFlow.
    endpoint: Endpoint


class Cluster:
    def __init__(self, binary: Path, folder: Path, variables: dict[str, str]) -> None:
        self.binary = str(binary)
        self.folder = folder
        self.port = 0
        self.daemons: dict[str, Daemon] = {}

        # The user's own clusters and certificates must be neither used nor replaced.
        inherited = {name: value for name, value in os.environ.items() if not is_of_users_cluster(name)}
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.variables = inherited | {"HOME": str(folder / "home"), "PATH": path, "NO_COLOR": "1"} | variables

    def attempt(self, *arguments: str | Path, stdin: str = "") -> subprocess.CompletedProcess[str]:
        command = [self.binary, *map(str, arguments)]
        return subprocess.run(command, input=stdin, capture_output=True, text=True, env=self.variables, check=False)

    def run(self, *arguments: str | Path, stdin: str = "") -> str:
        done = self.attempt(*arguments, stdin=stdin)
        if done.returncode:
            raise TrialError(f"`helixflow {' '.join(done.args[1:])}` has failed: {done.stderr or done.stdout}")

        return done.stdout

    def json(self, *arguments: str, stdin: str = "") -> Any:
        return json.loads(self.run(*arguments, "--json", stdin=stdin))

    def config(self, role: str) -> Path:
        return self.folder / f"{role}.toml"

    def start(self, engine_table: str) -> Endpoint:
        """Creates and starts the cluster, and returns its API."""
        self.port = free_port(RAFT_PORT, METRICS_PORT, NODE_PORT, NODE_METRICS_PORT, API_PORT)
        options = ["--node", "--engine", "vllm", "--advertise", "127.0.0.1", "--port", str(self.port)]
        self.run("init", "--dir", self.folder, *options)

        # Others may share the machine, so listen on loopback only, and change no GPU.
        for role in ("coordinator", "node"):
            self.config(role).write_text(self.config(role).read_text().replace("0.0.0.0", "127.0.0.1"))

        node = self.config("node").read_text().replace('engines = ["vllm"]\n', "read_only_gpus = true\n")
        self.config("node").write_text(f'{node}\n[[engines]]\nextends = "vllm"\n{engine_table}')

        self.start_daemon("coordinator")
        self.start_daemon("node")
        wait_for("the node's first report", self.has_reporting_node, JOIN_SECONDS)

        key = self.run("key", "create", TENANT).strip()
        tls = ssl.create_default_context(cadata=self.run("certificate", "authorities"))
        return Endpoint(self.port + API_PORT, MODEL, key, tls)

    def start_daemon(self, role: str) -> None:
        command = [self.binary, role, "run", "--config", str(self.config(role))]
        self.daemons[role] = Daemon(
            command, self.folder / f"{role}.log", self.variables | {"HELIXFLOW_LOG": LOG_FILTER}
        )

    def ensure_running(self) -> None:
        for daemon in self.daemons.values():
            daemon.ensure_running()

    def has_reporting_node(self) -> bool:
        self.ensure_running()

        done = self.attempt("status", "--json")
        return done.returncode == 0 and any(node["boards"] for node in json.loads(done.stdout)["nodes"])

    def stop(self) -> None:
        if node := self.daemons.pop("node", None):
            node.stop()

            # A node that was killed leaves its engine running.
            self.attempt("node", "stop-engines", "--config", self.config("node"))

        if coordinator := self.daemons.pop("coordinator", None):
            coordinator.stop()

    def node(self) -> Json:
        node: Json = self.json("status")["nodes"][0]
        return node

    def replica(self) -> Json:
        replicas: list[Json] = self.node()["replicas"]
        if len(replicas) != 1:
            raise TrialError(f"the node has {len(replicas)} replicas instead of one")

        return replicas[0]

    def gpu(self) -> Json:
        """Returns the replica's GPU, as `helixflow status` shows it."""
        own = self.replica()["boards"]
        gpus: list[Json] = self.node()["boards"]

        return next(gpu for gpu in gpus if gpu["id"] in own)

    def cache_tokens(self) -> int:
        return int(self.replica()["kv_pages_total"]) * TOKENS_PER_KV_PAGE

    def engine(self) -> Engine:
        (file,) = self.folder.glob("node/engines/*/engine.json")
        record = json.loads(file.read_text())
        process = json.loads(file.with_name("process.json").read_text())

        return Engine(process["pid"], Endpoint(record["port"], record["ready"]["handshake"]["model"], record["key"]))

    def node_metric(self, name: str) -> float:
        """Returns the sum of a metric over its labels."""
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://127.0.0.1:{self.port + NODE_METRICS_PORT}/metrics", timeout=TIMEOUT_SECONDS) as page:
            lines = page.read().decode().splitlines()

        return sum(float(line.split()[-1]) for line in lines if line.startswith(name + "{"))

    def logs(self) -> list[Path]:
        return [*self.folder.glob("*.log"), *self.folder.glob("node/*.log*")]


def is_of_users_cluster(variable: str) -> bool:
    return variable.startswith(("XDG_", "HELIXFLOW_")) and variable != "HELIXFLOW_NVML_LIBRARY"
