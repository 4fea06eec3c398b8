"""The machine's GPU, or the NVML stub in its place, and the sizes of the trial that suit it."""

import json
import subprocess
from dataclasses import dataclass
from pathlib import Path

from card.report import TrialError

MIB = 1 << 20
GIB = 1 << 30


@dataclass(frozen=True)
class Workload:
    """Requests that are sent together."""

    name: str
    streams: int
    prompt_tokens: int
    answer_tokens: int
    rounds: int = 1
    # The tokens of an earlier turn, which the engine has cached.
    history_tokens: int = 0


@dataclass(frozen=True)
class Sizes:
    # How many times as wide as the original the model is.
    width: int
    # The KV cache that the agents exceed, and their number for a cache of that size.
    cache_tokens: int
    users: int
    # The conversations of the agents are this many times as short as real ones, and have at most this many turns.
    shrinkage: int
    turns: int | None
    warm_up_seconds: int
    measured_seconds: int
    prefill_seconds: int
    long_prompt_tokens: int
    long_answer_tokens: int
    # The context that `model test` fills; `None` for all of it.
    tested_context: int | None
    overhead: tuple[Workload, ...]
    built_in: tuple[Workload, ...]


def sizes_on_gpu(memory: int) -> Sizes:
    """At a tenth of the real sizes, 28 users and 120,000 tokens are one replica's share of 112 users on four."""
    # The weights and that cache take 56 GiB at a width of 8, 21 GiB at 4, and 9 GiB at 2.
    widths = [width for width, least in [(8, 75 * GIB), (4, 31 * GIB), (2, 15 * GIB)] if memory >= least]
    if not widths:
        raise TrialError(f"the GPU has {memory / GIB:.0f} GiB of memory: use one with 16 GB or more")

    return Sizes(
        width=widths[0],
        cache_tokens=120_000,
        users=28,
        shrinkage=10,
        turns=None,
        warm_up_seconds=20,
        measured_seconds=35,
        prefill_seconds=60,
        long_prompt_tokens=6000,
        long_answer_tokens=600,
        tested_context=None,
        overhead=(
            Workload("one stream", streams=1, prompt_tokens=50, answer_tokens=64, rounds=7),
            Workload("a cached turn", streams=1, prompt_tokens=300, answer_tokens=4, rounds=9, history_tokens=24_000),
            Workload("128 streams", streams=128, prompt_tokens=50, answer_tokens=192, rounds=3),
            Workload("16 new prompts", streams=16, prompt_tokens=2000, answer_tokens=8, rounds=3),
        ),
        built_in=(
            Workload("one stream", streams=1, prompt_tokens=1, answer_tokens=128),
            Workload("8 streams", streams=8, prompt_tokens=1, answer_tokens=128),
            Workload("64 streams", streams=64, prompt_tokens=1, answer_tokens=64),
            Workload("a long prompt", streams=1, prompt_tokens=2048, answer_tokens=1),
        ),
    )


SIZES_ON_CPU = Sizes(
    width=1,
    cache_tokens=4096,
    users=3,
    shrinkage=100,
    turns=12,
    warm_up_seconds=4,
    measured_seconds=16,
    prefill_seconds=10,
    long_prompt_tokens=600,
    long_answer_tokens=100,
    tested_context=1500,
    overhead=(
        Workload("one stream", streams=1, prompt_tokens=20, answer_tokens=8),
        Workload("a cached turn", streams=1, prompt_tokens=20, answer_tokens=4, history_tokens=400),
        Workload("4 streams", streams=4, prompt_tokens=20, answer_tokens=8),
    ),
    built_in=(
        Workload("one stream", streams=1, prompt_tokens=1, answer_tokens=16),
        Workload("a long prompt", streams=1, prompt_tokens=128, answer_tokens=1),
    ),
)


def query_gpus(*fields: str) -> list[list[str]]:
    """Returns the values of these fields for each GPU."""
    command = ["nvidia-smi", f"--query-gpu={','.join(fields)}", "--format=csv,noheader,nounits"]

    try:
        output = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout
    except (OSError, subprocess.SubprocessError) as error:
        raise TrialError(f"nvidia-smi shows no GPU ({error}): install the driver, or use --nvml-stub") from error

    return [line.split(", ") for line in output.splitlines()]


class RealGpu:
    """The machine's first GPU. If it has several, they are taken to be alike."""

    def __init__(self) -> None:
        name, memory_mib, driver = query_gpus("name", "memory.total", "driver_version")[0]

        self.memory = int(memory_mib) * MIB
        self.description = f"{name}, {self.memory / GIB:.0f} GiB, driver {driver}"
        self.sizes = sizes_on_gpu(self.memory)
        self.variables: dict[str, str] = {}
        self.first_settings = self.settings()

    def settings(self) -> list[list[str]]:
        """NVML does not report a locked clock, so the step `power-budget` watches the clock itself."""
        return query_gpus("power.limit", "clocks.applications.graphics", "persistence_mode")

    def changes(self) -> list[str]:
        pairs = zip(self.first_settings, self.settings(), strict=True)
        return [f"{before} has become {after}" for before, after in pairs if before != after]

    def used_memory(self) -> int:
        return sum(int(used_mib) * MIB for (used_mib,) in query_gpus("memory.used"))


class StubGpu:
    """A cool and busy GPU of the NVML stub, which logs each call that would change it."""

    def __init__(self, library: Path, folder: Path) -> None:
        self.memory = 80 * GIB
        self.description = "none; vLLM computes on the CPU, and NVML is a stub"
        self.sizes = SIZES_ON_CPU

        self.script = folder / "nvml.json"
        self.variables = {"HELIXFLOW_NVML_LIBRARY": str(library), "HELIXFLOW_NVML_STUB": str(self.script)}

        gpu = {"uuid": "GPU-0", "total": self.memory, "used": GIB, "busy": 100, "clock1": 1980, "reasons": 0}
        self.script.write_text(json.dumps({"gpus": [gpu]}))

    def changes(self) -> list[str]:
        log = self.script.with_suffix(".log")
        return log.read_text().splitlines() if log.exists() else []

    def used_memory(self) -> int:
        return 0


Gpu = RealGpu | StubGpu
