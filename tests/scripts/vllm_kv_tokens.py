"""Computes the tokens in vLLM's KV cache for models on GPUs, with vLLM's own configuration classes and cache formulas.

It needs no GPU. vLLM measures its activations, so an allowance stands in for them. The argument is a JSON list of
cases, and the output a list of tokens.
"""

import contextlib
import functools
import json
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

GIB = 1 << 30
BLOCK = 16


@functools.cache
def model_config(config: str) -> Any:
    from vllm.config import ModelConfig

    keys = {key: value for key, value in json.loads(config).items() if key not in ("auto_map", "quantization_config")}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(keys))
        return ModelConfig(model=folder, skip_tokenizer_init=True, dtype="bfloat16")


def layer_specs(model: Any, gpus: int) -> list[Any]:
    """Returns the cache of each attention layer and indexer on one GPU."""
    import torch
    from vllm.v1.kv_cache_interface import FullAttentionSpec, MLAAttentionSpec, SlidingWindowSpec

    text, layers = model.hf_text_config, range(model.get_total_num_hidden_layers())
    heads = model.get_num_kv_heads(SimpleNamespace(tensor_parallel_size=gpus))
    shape = {"block_size": BLOCK, "num_kv_heads": heads, "head_size": model.get_head_size(), "dtype": model.dtype}
    if model.use_mla:
        kinds = getattr(text, "indexer_types", [])
        key = getattr(text, "index_head_dim", 0)
        indexer = {**shape, "head_size": key + key // 128 * 4, "dtype": torch.uint8}
        indexers = [MLAAttentionSpec(**indexer) for kind in kinds if kind != "shared"]
        return [MLAAttentionSpec(**shape) for _ in layers] + indexers
    kinds = getattr(text, "layer_types", None) or ["full_attention" for _ in layers]
    return [
        SlidingWindowSpec(**shape, sliding_window=text.sliding_window)
        if kind == "sliding_attention"
        else FullAttentionSpec(**shape)
        for kind in kinds
    ]


def kv_tokens(case: dict[str, Any]) -> float:
    from vllm.config import CacheConfig
    from vllm.v1.core.kv_cache_utils import max_memory_usage_bytes

    gpus, context, memory = case["estimate"]["gpus"], case["estimate"]["context"], case["gpu_mib"] << 20
    engine = SimpleNamespace(
        model_config=SimpleNamespace(max_model_len=context),
        parallel_config=SimpleNamespace(decode_context_parallel_size=1),
        max_in_flight_tokens=2 * (8192 if memory >= 70 * GIB else 2048),
    )
    sequence = max_memory_usage_bytes(engine, layer_specs(model_config(json.dumps(case["config"])), gpus))
    activations = min(gpus, 2) * 2 * GIB
    available = memory * CacheConfig().gpu_memory_utilization - case["weights"] / gpus - activations
    if available < sequence:
        sys.exit(f"vLLM would not start with {case}")
    return float(available / sequence * context)


if __name__ == "__main__":
    with contextlib.redirect_stdout(sys.stderr):
        tokens = [kv_tokens(case) for case in json.loads(sys.argv[1])]
    print(json.dumps(tokens))
