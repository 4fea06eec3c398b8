"""Makes a model with real weights and the cost of a large one, out of IBM's Granite 4.0 350M (Apache 2.0).

Each matrix is tiled `width` times in both directions, and divided by `width`. Each vector in the wide model is then the
small model's, repeated, so both give the same answers and tool calls. At a width of 8 the model has 16 billion weights,
and 229 kB of KV cache for each token, which is close to the 254 kB of MiniMax M2.5.

As a program, with vLLM's Python: python -m card.model SOURCE WIDTH OUTPUT
"""

import importlib
import json
import shutil
import sys
from pathlib import Path
from typing import Any

REPOSITORY = "ibm-granite/granite-4.0-350m"
TEXT_FILES = ["chat_template.jinja", "generation_config.json", "tokenizer.json", "tokenizer_config.json"]
WIDENED_KEYS = [
    "hidden_size",
    "intermediate_size",
    "shared_intermediate_size",
    "num_attention_heads",
    "num_key_value_heads",
    "mamba_n_heads",
]
# Large models have several files, which nodes and engines read side by side.
SHARDS = 8
BYTES_PER_VALUE = 2


def weight_bytes(folder: Path) -> int:
    return sum(file.stat().st_size for file in folder.glob("*.safetensors"))


def kv_bytes_per_token(folder: Path) -> int:
    config = json.loads((folder / "config.json").read_text())
    head_size = config["hidden_size"] // config["num_attention_heads"]

    keys = config["num_hidden_layers"] * config["num_key_value_heads"] * head_size
    return int(2 * keys * BYTES_PER_VALUE)


def widen_tensor(name: str, tensor: Any, width: int) -> Any:
    torch = importlib.import_module("torch")

    # The embedding is also the output matrix, so the last norm takes over that matrix's division.
    if name == "model.embed_tokens.weight":
        return tensor.repeat(1, width)
    if name == "model.norm.weight":
        return (tensor / width).repeat(width)
    if tensor.ndim == 1:
        return tensor.repeat(width)

    # One tensor holds both the gate and the up projection.
    matrices = tensor.chunk(2 if "input_linear" in name else 1)
    return torch.cat([(matrix / width).repeat(width, width) for matrix in matrices])


def widen(source: Path, width: int, output: Path) -> None:
    safetensors = importlib.import_module("safetensors.torch")

    tensors = {}
    for file in source.glob("*.safetensors"):
        tensors.update(safetensors.load_file(file))

    # Deal the tensors out by size, so that the files are about equal.
    by_size = sorted(tensors, key=lambda name: (tensors[name].numel(), name))
    weight_map = {}

    for shard in range(SHARDS):
        file = output / f"model-{shard + 1:05}-of-{SHARDS:05}.safetensors"
        wide = {name: widen_tensor(name, tensors[name], width) for name in by_size[shard::SHARDS]}

        safetensors.save_file(wide, file, {"format": "pt"})
        weight_map.update(dict.fromkeys(wide, file.name))

    index = {"metadata": {"total_size": weight_bytes(output)}, "weight_map": weight_map}
    (output / "model.safetensors.index.json").write_text(json.dumps(index))

    config = json.loads((source / "config.json").read_text())
    config.update({key: config[key] * width for key in WIDENED_KEYS})
    (output / "config.json").write_text(json.dumps(config, indent=2))

    for name in TEXT_FILES:
        shutil.copyfile(source / name, output / name)


def main(source: str, width: str, output: str) -> None:
    if not Path(source).is_dir():
        hub = importlib.import_module("huggingface_hub")
        source = hub.snapshot_download(source, allow_patterns=["config.json", "*.safetensors", *TEXT_FILES])

    # Only a complete model gets its name, since later trials reuse it.
    partial = Path(f"{output}.partial")
    partial.mkdir(parents=True, exist_ok=True)

    widen(Path(source), int(width), partial)
    partial.rename(output)


if __name__ == "__main__":
    main(*sys.argv[1:])
