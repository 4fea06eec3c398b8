"""The routers of the agents' benchmark, each before four stand-in engines of its own."""

import contextlib
import json
import os
import pathlib
import signal
import socket
import struct
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

REPLICAS = 4
MODEL = "agent"
TOKENIZER = "ibm-granite/granite-4.0-350m"
ENGINE = [sys.executable, str(pathlib.Path(__file__).with_name("agent_engine.py"))]
START_SECONDS = 120


@dataclass(frozen=True)
class Engines:
    """The stand-ins' settings where they differ from the defaults, and the bytes of each one's host tier."""

    settings: dict[str, float] = field(default_factory=dict)
    host_tier: int = 0

    def tier_arguments(self) -> list[str]:
        """Returns the flag for the host tier, which a node of HelixFlow would add by itself."""
        config = {"kv_connector_extra_config": {"cpu_bytes_to_use": self.host_tier}}
        return ["--kv-transfer-config", json.dumps(config)]


DEFAULT_ENGINES = Engines()


@dataclass
class Router:
    ports: list[int]
    processes: list[int]
    settings: pathlib.Path
    # HelixFlow's program, and the options that name its cluster.
    command: Sequence[str] = ()

    def run(self, *words: str) -> str:
        line = [self.command[0], *words, *self.command[1:]]
        return subprocess.run(line, check=True, capture_output=True, text=True).stdout

    def requests(self) -> list[dict[str, Any]]:
        """Returns the requests that its engines have computed since the last call, without health probes."""
        log = self.settings.with_suffix(".log")
        entries = [json.loads(line) for line in log.read_text().splitlines()]
        log.write_text("")
        return [entry for entry in entries if entry["tokens"] > 100]

    def cpu_seconds(self) -> float:
        return sum(map(cpu_seconds, self.processes))

    def post(self, path: str, body: dict[str, Any]) -> bytes:
        url, headers = f"http://127.0.0.1:{self.ports[-1]}{path}", {"content-type": "application/json"}
        request = urllib.request.Request(url, json.dumps({"model": MODEL, **body}).encode(), headers)
        with urllib.request.urlopen(request, timeout=10) as response:
            return bytes(response.read())

    def answers(self) -> bool:
        body = {"messages": [{"role": "user", "content": "Hello"}], "max_tokens": 1, "stream": True}
        return b"[DONE]" in self.post("/v1/chat/completions", body)


def children(process: int) -> list[int]:
    found = []
    for task in pathlib.Path(f"/proc/{process}").glob("task/*/children"):
        with contextlib.suppress(OSError):
            found += [int(child) for child in task.read_text().split()]
    return found


def is_engine(process: int) -> bool:
    return pathlib.Path(f"/proc/{process}/cmdline").read_text().split("\0")[:2] == ENGINE


def engine_processes(process: int) -> list[int]:
    """Returns the engines among the descendants of a process."""
    return [process] if is_engine(process) else [one for child in children(process) for one in engine_processes(child)]


def cpu_seconds(process: int) -> float:
    """Returns the CPU time of a process and its descendants, with that of ended threads and without the engines."""
    if is_engine(process):
        return 0
    # Linux's id of a process's CPU clock.
    return time.clock_gettime((~process << 3) | 2) + sum(map(cpu_seconds, children(process)))


def write_model(folder: pathlib.Path) -> None:
    """Writes a real tokenizer and chat template beside weights that no engine reads."""
    folder.mkdir(parents=True, exist_ok=True)
    hub = os.environ.get("HF_ENDPOINT", "https://huggingface.co")
    for name in ("tokenizer.json", "tokenizer_config.json", "chat_template.jinja"):
        if not (folder / name).exists():
            with urllib.request.urlopen(f"{hub}/{TOKENIZER}/resolve/main/{name}", timeout=60) as response:
                (folder / name).write_bytes(response.read())
    sizes = {"hidden_size": 64, "num_hidden_layers": 1, "num_attention_heads": 1, "vocab_size": 100_352}
    family = {"architectures": ["AgentForCausalLM"], "model_type": "agent", "torch_dtype": "bfloat16"}
    (folder / "config.json").write_text(json.dumps({**sizes, **family, "max_position_embeddings": 262_144}))
    header = json.dumps({"lm_head.weight": {"dtype": "BF16", "shape": [1, 64], "data_offsets": [0, 128]}}).encode()
    (folder / "model.safetensors").write_bytes(struct.pack("<Q", len(header)) + header + bytes(128))


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def wait_until(holds: Callable[[], bool], folder: pathlib.Path) -> None:
    deadline = time.monotonic() + START_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError, subprocess.CalledProcessError):
            if holds():
                return
        time.sleep(0.25)
    sys.exit(f"{folder.name} did not start: {(folder / 'output').read_text()[-2000:]}")


@contextlib.contextmanager
def running(command: Sequence[object], folder: pathlib.Path) -> Iterator[int]:
    with (folder / "output").open("a") as output:
        process = subprocess.Popen([str(word) for word in command], stdout=output, stderr=output)
    try:
        yield process.pid
    finally:
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(30)
        process.kill()


def write_settings(folder: pathlib.Path, **settings: float) -> pathlib.Path:
    folder.mkdir()
    (folder / "settings.log").touch()
    (folder / "settings.json").write_text(json.dumps(settings))
    return folder / "settings.json"


def configure(data: pathlib.Path, lines: dict[str, str]) -> None:
    """Adds a line to the configuration of each process of a role, and restarts it."""

    def changed() -> dict[str, int]:
        processes = json.loads((data / "cluster.json").read_text())["processes"]
        return {one["id"]: one["pid"] for one in processes if lines[one["role"]]}

    before = changed()
    for name, process in before.items():
        file = data / name / "config.toml"
        file.write_text(f"{lines[name.split('-')[0]]}\n{file.read_text()}")
        os.kill(process, signal.SIGKILL)
    wait_until(lambda: not changed().items() & before.items(), data.parent)


@contextlib.contextmanager
def helixflow(
    binary: str,
    model: pathlib.Path,
    folder: pathlib.Path,
    gateways: int,
    extra: str,
    ranks: int = 1,
    *,
    engines: Engines = DEFAULT_ENGINES,
    own_nodes: tuple[str, str] | None = None,
) -> Iterator[Router]:
    """`extra` are further keys of the engine's configuration. With data-parallel `ranks`, there are fewer replicas.

    With `own_nodes`, each replica has a node, and those are further keys of the coordinators and of the nodes.
    """
    settings, data, file = write_settings(folder, **engines.settings), folder / "cluster", folder / "engines.toml"
    flags = ["--port", "{port}", "--served-model-name", "{name}", "--max-num-seqs", "{sequences}"]
    if ranks > 1:
        flags += ["--tensor-parallel-size", "{gpus}"]
        extra += '\nenvironment = { VLLM_TARGET_DEVICE = "cpu" }'
    command = json.dumps([*ENGINE, str(settings), *flags])
    file.write_text(f'[[engines]]\nextends = "vllm"\ncommand = {command}\n{extra}\n')
    nodes = REPLICAS if own_nodes else 1
    shape = ["--coordinators", gateways, "--nodes", nodes, "--gpus", REPLICAS // nodes, "--port", 0, "--no-example"]
    router = Router([], [], settings, [binary, "--data-dir", str(data)])
    run = router.run

    def is_ready() -> bool:
        nodes = json.loads(run("status", "--json"))["nodes"]
        return [one["phase"] for node in nodes for one in node["replicas"]] == ["ready"] * (REPLICAS // ranks)

    with running([binary, "up", "--data-dir", data, "--engine", file, "--model", model, *shape], folder) as up:
        wait_until(lambda: "/v1" in (folder / "output").read_text() and (data / "cluster.json").exists(), folder)
        keys: dict[str, object] = {"tensor_parallel_size": 1, "data_parallel_size": ranks} if ranks > 1 else {}
        if own_nodes:
            configure(data, dict(zip(("coordinator", "node"), own_nodes, strict=True)))
            keys["gpus"] = 1
        if engines.host_tier:
            keys["kv_cache"] = {"host": engines.host_tier}
        if keys:
            keys |= {"model": str(model), "engine": "vllm"}
            (folder / "models.json").write_text(json.dumps({"deployments": {MODEL: keys}}))
            run("model", "remove", MODEL)
            run("apply", "-f", str(folder / "models.json"), "--wait")
        run("model", "scale", MODEL, str(REPLICAS // ranks))
        wait_until(is_ready, folder)
        processes = json.loads((data / "cluster.json").read_text())["processes"]
        router.ports += [int(one["api"].rsplit(":", 1)[1]) for one in processes if one.get("api")]
        router.processes.append(up)
        wait_until(router.answers, folder)
        yield router


@contextlib.contextmanager
def smg(
    binary: str, folder: pathlib.Path, gateways: int, characters_per_token: float, engines: Engines = DEFAULT_ENGINES
) -> Iterator[Router]:
    router = Router([], [], write_settings(folder, characters_per_token=characters_per_token, **engines.settings))
    tier = engines.tier_arguments()
    ports = [free_port() for _ in range(REPLICAS)]
    with contextlib.ExitStack() as stack:
        for port in ports:
            stack.enter_context(
                running([*ENGINE, router.settings, "--port", port, "--served-model-name", MODEL, *tier], folder)
            )
        for port in ports:
            wait_until(Router([port], [], router.settings).answers, folder)
        peers = [free_port() for _ in range(gateways)]
        for peer in peers:
            router.ports.append(free_port())
            address = ["--host", "127.0.0.1", "--port", router.ports[-1]]
            metrics = ["--prometheus-host", "127.0.0.1", "--prometheus-port", free_port()]
            workers = ["--policy", "cache_aware", "--worker-urls", *(f"http://127.0.0.1:{port}" for port in ports)]
            mesh = ["--enable-mesh", "--mesh-host", "127.0.0.1", "--mesh-port", peer] if gateways > 1 else []
            mesh += ["--mesh-peer-urls", f"127.0.0.1:{peers[0]}"] if peer != peers[0] else []
            command = [binary, "launch", *address, *metrics, *mesh, *workers]
            router.processes.append(stack.enter_context(running(command, folder)))
            wait_until(router.answers, folder)
        # It registers its workers one by one.
        time.sleep(5)
        yield router
