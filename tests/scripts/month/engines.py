"""What differs between a month on stand-ins and one on real vLLM: the engine, its models, and the size of the load."""

import json
import re
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from month import script
from month.agents import Workload
from processes import ROOT, wait_until
from tiny_safetensors import CONFIG, write_tiny_folder

SCRIPTS = ROOT / "tests/scripts"
MODELS = Path("/opt/models")
FIRST_MODEL = MODELS / "coder-january"
NEXT_MODEL = MODELS / "coder-february"

FIRST_IMAGE = "registry.example:5000/vllm:v0.35.0"
NEW_IMAGE = "registry.example:5000/vllm:v0.36.0"
BAD_IMAGE = "registry.example:5000/vllm:nightly"

CONTEXT = 131_072
GPUS = 8


@dataclass
class Engines:
    is_real: bool
    gpus: int
    workload: Workload
    # The options of `helixflow join`, and further keys for the engine in a node's configuration.
    join_options: str
    keys: str
    # Further options of `helixflow model add`.
    model_options: str


def docker(*arguments: str | Path) -> str:
    return subprocess.run(["docker", *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def start_registry(folder: Path) -> None:
    config = folder / "registry.yml"
    storage = {"filesystem": {"rootdirectory": "/var/lib/registry"}}
    config.write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": ":5000"}}))

    subprocess.Popen(["docker-registry", "serve", config], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    wait_until("the registry answers", lambda: subprocess.call(["curl", "-so/dev/null", "localhost:5000"]) == 0)


def write_program(file: Path, *lines: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("\n".join(["#!/bin/sh", *lines, ""]))
    file.chmod(0o755)


def engine_facts(version: str) -> str:
    """Returns the stand-in's answer to a node's engine check. It knows each flag of the shipped configuration."""
    shipped = (ROOT / "cluster-configs/engines/vllm.toml").read_text(encoding="utf-8")
    facts = {
        "version": version,
        "flags": {flag: [] for flag in re.findall(r'"(--[a-z0-9-]+)"', shipped)},
        "architectures": CONFIG["architectures"],
        "config_types": [CONFIG["model_type"]],
        "transformers_types": [],
        "paths": [],
    }
    return json.dumps(facts)


def publish_image(name: str, version: str, *variables: str) -> None:
    files = Path("/var/tmp/image")
    shutil.copytree(SCRIPTS / "month", files / "month", dirs_exist_ok=True)
    for module in ("agent_engine.py", "stand_in_tiers.py"):
        shutil.copy(SCRIPTS / module, files)

    settings = {"version": version, "cache_tokens": 350_000, "prefill_tokens_per_second": 25_000, "step_seconds": 0.01}
    write_program(files / "usr/local/bin/python3", f"echo 'HELIXFLOW_ENGINE_FACTS {engine_facts(version)}'")
    write_program(
        files / "usr/local/bin/vllm",
        f"echo {version} >>/notes/starts",
        f"echo '{json.dumps(settings)}' >/notes/engine.json",
        'PYTHONPATH=/ exec /usr/bin/python3 -B -m month.engine /notes/engine.json "$@"',
    )

    # Docker pushes without TLS only to its own machine.
    local_name = name.replace("registry.example", "localhost")
    container = docker("create", "stand-in", "/bin/sh")
    docker("cp", f"{files}/.", f"{container}:/")
    docker("commit", *(f"--change=ENV {variable}" for variable in variables), container, local_name)
    docker("push", local_name)


def write_model(folder: Path, rope_theta: float) -> None:
    write_tiny_folder(folder)

    # Eight GPUs need eight heads. The tensors keep their shapes.
    heads = {"num_attention_heads": GPUS, "num_key_value_heads": GPUS}
    config = CONFIG | heads | {"max_position_embeddings": CONTEXT, "rope_theta": rope_theta}
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "chat_template.jinja").write_text(script.CHAT_TEMPLATE)


def stand_ins(folder: Path) -> Engines:
    """Writes two tiny models, and publishes three images of the stand-in."""
    MODELS.mkdir()
    write_model(FIRST_MODEL, rope_theta=10_000)
    write_model(NEXT_MODEL, rope_theta=20_000)

    start_registry(folder)
    subprocess.run([SCRIPTS / "stand_in_image.sh", "docker", "stand-in"], check=True, stdout=subprocess.DEVNULL)
    publish_image(FIRST_IMAGE, "0.35.0")
    publish_image(NEW_IMAGE, "0.36.0")
    publish_image(BAD_IMAGE, "0.36.1", "BREAKS_TOOL_CALLS=1")

    return Engines(
        is_real=False,
        gpus=GPUS,
        workload=Workload(is_scripted=True, people=12, first_bytes=12_000, turn_bytes=600, max_tokens=1000),
        join_options=f"--engine vllm --image {FIRST_IMAGE}",
        keys='container_arguments = ["--volume=/var/lib/notes:/notes"]\n',
        model_options=f"--gpus {GPUS}",
    )


def real_vllm(python: Path, first_model: Path, next_model: Path) -> Engines:
    """Installs the program `vllm` for the CPU, without a container."""
    MODELS.mkdir()
    shutil.copytree(first_model, FIRST_MODEL)
    shutil.copytree(next_model, NEXT_MODEL)

    # The engines have a user of their own.
    subprocess.run(["chmod", "--recursive", "a+rX", MODELS], check=True)

    # With the default size of a step, a CPU would show no sign of life for a long time.
    for_cpu = "--dtype float32 --enforce-eager --max-num-batched-tokens 256 --kv-cache-memory-bytes 1000000000"
    write_program(
        Path("/usr/local/bin/vllm"),
        "echo vllm >>/var/lib/notes/starts",
        f'exec {python} {SCRIPTS}/vllm_command.py "$@" {for_cpu}',
    )
    environment = 'VLLM_TARGET_DEVICE = "cpu", VLLM_CPU_OMP_THREADS_BIND = "nobind", OMP_NUM_THREADS = "1"'

    return Engines(
        is_real=True,
        gpus=1,
        workload=Workload(is_scripted=False, people=3, first_bytes=1200, turn_bytes=60, max_tokens=16),
        join_options="--engine vllm",
        keys=f'python = ["{python}"]\nsequences = 8\nenvironment = {{ {environment} }}\n',
        model_options="--context 4096",
    )
