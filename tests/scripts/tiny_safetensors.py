"""The tiny model of the tests as a folder in the form that transformers saves."""

import json
import random
import struct
from pathlib import Path
from typing import Any

from tiny_model import CONTROL, TOKENS, UNKNOWN, WIDTH, tensors

NAMES = {
    "token_embd": "model.embed_tokens",
    "output_norm": "model.norm",
    "output": "lm_head",
    "blk.0.attn_norm": "model.layers.0.input_layernorm",
    "blk.0.attn_q": "model.layers.0.self_attn.q_proj",
    "blk.0.attn_k": "model.layers.0.self_attn.k_proj",
    "blk.0.attn_v": "model.layers.0.self_attn.v_proj",
    "blk.0.attn_output": "model.layers.0.self_attn.o_proj",
    "blk.0.ffn_norm": "model.layers.0.post_attention_layernorm",
    "blk.0.ffn_gate": "model.layers.0.mlp.gate_proj",
    "blk.0.ffn_up": "model.layers.0.mlp.up_proj",
    "blk.0.ffn_down": "model.layers.0.mlp.down_proj",
}

CONFIG = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_act": "silu",
    "hidden_size": WIDTH,
    "intermediate_size": WIDTH,
    "max_position_embeddings": 256,
    "num_attention_heads": 1,
    "num_key_value_heads": 1,
    "num_hidden_layers": 1,
    "rms_norm_eps": 1e-5,
    "rope_theta": 10000.0,
    "tie_word_embeddings": False,
    "torch_dtype": "float32",
    "vocab_size": len(TOKENS),
    "bos_token_id": 1,
    "eos_token_id": 2,
}


def tokenizer() -> dict[str, Any]:
    ids = {token: number for number, token in enumerate(TOKENS)}
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False) | {"special": True}
    special = [token for token, kind in TOKENS.items() if kind in (UNKNOWN, CONTROL)]
    return {
        "version": "1.0",
        "added_tokens": [{"id": ids[token], "content": token, **flags} for token in special],
        "decoder": {"type": "Sequence", "decoders": [{"type": "ByteFallback"}, {"type": "Fuse"}]},
        "model": {"type": "BPE", "unk_token": "<unk>", "byte_fallback": True, "vocab": ids, "merges": []},
    }


def safetensors(weights: dict[str, tuple[list[int], list[float]]]) -> bytes:
    entries, data = {}, b""
    for name, (shape, values) in weights.items():
        offsets = [len(data), len(data) + 4 * len(values)]
        entries[f"{name}.weight"] = {"dtype": "F32", "shape": shape, "data_offsets": offsets}
        data += struct.pack(f"<{len(values)}f", *values)
    header = json.dumps({"__metadata__": {"format": "pt"}, **entries}).encode()
    header += b" " * (-len(header) % 8)
    return struct.pack("<Q", len(header)) + header + data


def write_tiny_folder(folder: Path) -> Path:
    """Writes the model in F32, the same bytes each time."""
    folder.mkdir()
    weights = {
        NAMES[name]: ([WIDTH] if len(values) == WIDTH else [len(values) // WIDTH, WIDTH], values)
        for name, values in tensors().items()
    }
    (folder / "model.safetensors").write_bytes(safetensors(weights))
    special = {"bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>"}
    for name, content in {"config": CONFIG, "tokenizer": tokenizer(), "tokenizer_config": special}.items():
        (folder / f"{name}.json").write_text(json.dumps(content), encoding="utf-8")
    return folder


def write_tiny_adapter(folder: Path, module: str, answer: str) -> Path:
    """Writes a LoRA adapter for one module of the model. `answer` is what the stand-in engine says with it."""
    folder.mkdir()
    config = {"peft_type": "LORA", "r": 8, "lora_alpha": 64, "target_modules": [module], "answer": answer}
    (folder / "adapter_config.json").write_text(json.dumps(config), encoding="utf-8")
    generator, prefix = random.Random(0), f"base_model.model.model.layers.0.self_attn.{module}"
    weights = {
        f"{prefix}.lora_{side}": (shape, [generator.uniform(-1, 1) for _ in range(8 * WIDTH)])
        for side, shape in (("A", [8, WIDTH]), ("B", [WIDTH, 8]))
    }
    (folder / "adapter_model.safetensors").write_bytes(safetensors(weights))
    return folder
