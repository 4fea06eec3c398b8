"""What the steps share: the model, the cluster, and the deployment that a step needs.

A step asks for its deployment with `serve`, which starts whatever is missing. So each step also runs alone.
"""

import io
import json
import os
import subprocess
import sys
import time
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum
from functools import cached_property
from pathlib import Path

from card import model
from card.agents import Conversation
from card.client import Endpoint, Json, Stream, question
from card.cluster import MODEL, Cluster
from card.daemons import wait_for
from card.machine import GIB, Gpu
from card.report import Report, TrialError

SCRIPTS = Path(__file__).parents[1]
SHARED_MEMORY = Path("/dev/shm")
# A first start compiles kernels.
START_SECONDS = 330
# The GPU memory that vLLM needs beside the weights and the KV cache, for each unit of the model's width.
RESERVE_PER_WIDTH = GIB * 3 // 4


class Variant(Enum):
    DEFAULT = "default settings"
    SMALL_CACHE = "a small cache and sleep"
    HOST_TIER = "a small cache and a host tier"


@dataclass(frozen=True)
class Inputs:
    """The files and programs that the options name."""

    binary: Path
    # The small model: its name on Hugging Face, or a folder.
    source: str
    # The folder that keeps the models for later trials.
    models: Path
    conversations: list[Conversation]
    gguf: Path | None
    llama_server: Path | None


@dataclass(frozen=True)
class Start:
    """A wait for the model, with the least GPU memory that was in use meanwhile."""

    seconds: float
    least_memory: int


class Trial:
    def __init__(self, inputs: Inputs, gpu: Gpu, folder: Path, report: Report) -> None:
        self.inputs = inputs
        self.gpu = gpu
        self.sizes = gpu.sizes
        self.folder = folder
        self.report = report
        self.cluster = Cluster(inputs.binary, folder, gpu.variables)

        self.first_memory = gpu.used_memory()
        self.first_shared_memory = set(SHARED_MEMORY.iterdir())

        self.started_api: Endpoint | None = None
        self.variant: Variant | None = None
        self.failed_variants: set[Variant] = set()
        # What the coordinator has logged while a step has loaded the engine.
        self.log_under_load = ""

    def model_folder(self, width: int) -> Path:
        folder = self.inputs.models / f"granite-x{width}"
        if folder.exists():
            return folder

        command = [sys.executable, "-m", "card.model", self.inputs.source, str(width), str(folder)]
        variables = os.environ | {"PYTHONPATH": str(SCRIPTS)}

        done = subprocess.run(command, capture_output=True, text=True, env=variables, check=False)
        if done.returncode:
            raise TrialError(f"the model could not be made; --source names a copy: {done.stderr[-600:]}")

        return folder

    @cached_property
    def model(self) -> Path:
        return self.model_folder(self.sizes.width)

    @property
    def api(self) -> Endpoint:
        return self.start_cluster()

    def start_cluster(self) -> Endpoint:
        """Starts the cluster unless it has been started, and returns its API."""
        if self.started_api:
            return self.started_api
        if self.cluster.port:
            raise TrialError("the cluster has not started in an earlier step")

        self.started_api = self.cluster.start("" if self.report.has_gpu else self.engine_for_cpu())
        return self.started_api

    def engine_for_cpu(self) -> str:
        """Puts a program `vllm` for the CPU on the cluster's PATH, and returns further keys for the engine."""
        # With the default size of a step, a CPU would show no sign of life for a long time.
        cache_bytes = 2 * self.sizes.cache_tokens * model.kv_bytes_per_token(self.model)
        flags = f"--dtype float32 --enforce-eager --max-num-batched-tokens 256 --kv-cache-memory-bytes {cache_bytes}"

        program = self.folder / "bin/vllm"
        program.parent.mkdir()
        program.write_text(f'#!/bin/sh\nexec "{sys.executable}" "{SCRIPTS}/vllm_command.py" "$@" {flags}\n')
        program.chmod(0o755)
        self.cluster.variables["PATH"] = f"{program.parent}:{self.cluster.variables['PATH']}"

        # The allocator of sleep mode needs a GPU.
        variables = 'VLLM_TARGET_DEVICE = "cpu", VLLM_CPU_OMP_THREADS_BIND = "nobind", OMP_NUM_THREADS = "2"'
        return f'python = ["{sys.executable}"]\nsequences = 8\nsleep_arguments = []\nenvironment = {{ {variables} }}\n'

    def deployment_file(self, variant: Variant) -> str:
        settings: Json = {"model": str(self.model), "engine": "vllm", "rollout": {"max_unavailable": 1}}

        if not self.report.has_gpu:
            settings["context"] = self.cpu_context()
        elif variant != Variant.DEFAULT:
            settings["engine_args"] = [f"--gpu-memory-utilization={self.small_memory_share():.3f}"]

        if variant == Variant.SMALL_CACHE:
            settings["sleep"] = True
        if variant == Variant.HOST_TIER:
            settings["kv_cache"] = {} if self.report.has_gpu else {"host": "2GB"}

        return json.dumps({"deployments": {MODEL: settings}})

    def cpu_context(self) -> int:
        """The context has to fit into the small cache."""
        return self.sizes.cache_tokens // 2

    def small_memory_share(self) -> float:
        cache = self.sizes.cache_tokens * model.kv_bytes_per_token(self.model)
        return (model.weight_bytes(self.model) + cache + self.sizes.width * RESERVE_PER_WIDTH) / self.gpu.memory

    def serve(self, variant: Variant) -> Start | None:
        """Lets the model serve in this variant. Returns `None` if it did so already."""
        if variant == self.variant:
            return None

        # A second attempt would only take the time of the other steps.
        if variant in self.failed_variants:
            raise TrialError(f"the model has not started with {variant.value} in an earlier step")

        self.variant = None
        self.failed_variants.add(variant)

        start = self.wait_for_model(self.deploy(variant))

        self.variant = variant
        self.failed_variants.remove(variant)
        return start

    def serve_any(self) -> None:
        self.serve(self.variant or Variant.DEFAULT)

    def deploy(self, variant: Variant) -> str | None:
        """Returns the version that is to serve, or `None` for the first one."""
        self.start_cluster()

        if variant == Variant.DEFAULT and not self.cluster.json("status")["models"]:
            options = [] if self.report.has_gpu else ["--context", str(self.cpu_context())]
            self.cluster.run("model", "add", self.model, "--name", MODEL, *options)
            return None

        return str(self.apply(variant)["after"]["version"])

    def apply(self, variant: Variant, *options: str) -> Json:
        applied: Json = self.cluster.json("apply", "-f", "-", *options, stdin=self.deployment_file(variant))
        (deployment,) = applied["deployments"]
        return dict(deployment)

    def wait_for_model(self, version: str | None = None, tolerated_failures: int = 0) -> Start:
        began = time.monotonic()
        memories = []

        def answers() -> bool:
            memories.append(self.gpu.used_memory())
            self.cluster.ensure_running()

            replicas = self.cluster.node()["replicas"]
            for replica in replicas:
                if replica["failed_attempts"] > tolerated_failures:
                    raise TrialError(f"the engine has failed: {replica['last_error']}")

            is_ready = [replica["phase"] == "ready" and version in (None, replica["version"]) for replica in replicas]
            return is_ready == [True] and not Stream(self.api, question("Hello", 1)).run().error

        wait_for("the model's first answer", answers, START_SECONDS)
        return Start(time.monotonic() - began, min(memories))

    def is_free(self, used_memory: int) -> bool:
        """Returns whether the engine has given up the GPU's memory. A sleeping one keeps a few percent."""
        return used_memory - self.first_memory <= 0.07 * self.gpu.memory

    @contextmanager
    def under_load(self) -> Iterator[None]:
        with (self.folder / "coordinator.log").open(errors="replace") as log:
            log.seek(0, io.SEEK_END)
            yield
            self.log_under_load += log.read()

    def support_bundle(self) -> zipfile.ZipFile:
        archive = self.folder / "support-bundle.zip"
        archive.unlink(missing_ok=True)

        self.cluster.run("support-bundle", "--output", archive)
        self.report.files[archive.name] = archive.read_bytes()
        return zipfile.ZipFile(archive)

    def stop_cluster(self) -> None:
        """Keeps a support bundle for the report, and stops the cluster if it runs."""
        try:
            if self.cluster.daemons:
                self.support_bundle().close()
        finally:
            self.cluster.stop()
