"""Damages the weights of a running vLLM on the CPU, as a fault of a GPU's memory would.

The variable DAMAGE_ORDER names a file. The first worker that finds it removes it, and damages one layer before its next
step. With `nan` in the file, all logits become NaN. With `noise`, they stay finite and the answers become nonsense.
"""

import importlib
import os
from pathlib import Path
from typing import Any

torch = importlib.import_module("torch")
CPUModelRunner = importlib.import_module("vllm.v1.worker.cpu_model_runner").CPUModelRunner


def take_order() -> str | None:
    order = Path(os.environ["DAMAGE_ORDER"])
    taken = order.with_suffix(".taken")

    try:
        order.rename(taken)
    except FileNotFoundError:
        return None
    return taken.read_text()


def damage(model: Any, kind: str) -> None:
    # The CPU backend repacks the matrices, so only the weights of the norms are still used as they were loaded.
    norms = [weights for name, weights in model.named_parameters() if name.endswith("input_layernorm.weight")]
    weights = norms[len(norms) // 2].data

    if kind == "nan":
        weights[0] = float("nan")
    else:
        weights.copy_(torch.randn(weights.shape, generator=torch.Generator().manual_seed(1)) * 1000)


def install() -> None:
    execute = CPUModelRunner.execute_model

    def execute_model(runner: Any, *arguments: Any, **options: Any) -> Any:
        if kind := take_order():
            damage(runner.model, kind)
        return execute(runner, *arguments, **options)

    CPUModelRunner.execute_model = execute_model
