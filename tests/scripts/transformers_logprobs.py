"""Writes the log-probabilities that transformers gives some texts, in 32-bit floats, to FOLDER/models.json.

    python transformers_logprobs.py FOLDER

The models are published ones, with real texts, and a small random one of each built-in architecture, with a text that
it has sampled. Those are saved in FOLDER.
"""

import json
import sys
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import snapshot_download
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedTokenizerFast

from transformers_reference import LONG_TEXTS

POSITIONS = 512
# Each with the number of its texts.
PUBLISHED = {
    "HuggingFaceTB/SmolLM2-135M-Instruct": len(LONG_TEXTS),
    "ibm-granite/granite-4.0-350m": len(LONG_TEXTS),
    "ibm-granite/granite-3.1-1b-a400m-instruct": len(LONG_TEXTS),
    "HuggingFaceTB/SmolLM3-3B": 1,
}
SHAPE = {
    "vocab_size": 320,
    "hidden_size": 128,
    "intermediate_size": 192,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 2 * POSITIONS,
    "bos_token_id": None,
    "eos_token_id": None,
    "pad_token_id": None,
    # With the usual 0.02, attention would be uniform, and a wrong RoPE would not show.
    "initializer_range": 0.1,
}
LLAMA3_ROPE = {"rope_type": "llama3", "rope_theta": 500_000.0, "factor": 8.0, "original_max_position_embeddings": 64}
WINDOWS = ["sliding_attention", "full_attention", "sliding_attention"]
MULTIPLIERS = {
    "embedding_multiplier": 3.0,
    "attention_multiplier": 0.1,
    "residual_multiplier": 0.4,
    "logits_scaling": 0.5,
}
LONG_ROPE = {
    "rope_type": "longrope",
    "rope_theta": 10_000.0,
    "partial_rotary_factor": 0.75,
    "short_factor": [1.0] * 12,
    "long_factor": [1.3**pair for pair in range(12)],
}
ARCHITECTURES: list[tuple[str, Any, dict[str, Any]]] = [
    ("llama", torch.bfloat16, {"rope_parameters": LLAMA3_ROPE | {"low_freq_factor": 1.0, "high_freq_factor": 4.0}}),
    ("mistral", torch.float16, {"sliding_window": None}),
    ("qwen2", torch.float32, {"tie_word_embeddings": True}),
    ("qwen3", torch.bfloat16, {"head_dim": 64}),
    (
        "gemma3_text",
        torch.bfloat16,
        {"head_dim": 64, "query_pre_attn_scalar": 64, "sliding_window": 40, "layer_types": WINDOWS},
    ),
    ("granite", torch.bfloat16, MULTIPLIERS),
    # Rounding changes the choices of a random router. With sharper logits, Q8_0 costs over 2 % in transformers too.
    (
        "granitemoe",
        torch.bfloat16,
        MULTIPLIERS | {"num_local_experts": 6, "num_experts_per_tok": 2, "logits_scaling": 2.0},
    ),
    ("qwen3_moe", torch.bfloat16, {"moe_intermediate_size": 64, "num_experts": 20, "norm_topk_prob": True}),
    ("smollm3", torch.bfloat16, {"no_rope_layer_interval": 2}),
    ("phi3", torch.bfloat16, {"rope_parameters": LONG_ROPE, "original_max_position_embeddings": 64}),
]


def save_random_model(folder: Path, model_type: str, dtype: Any, settings: dict[str, Any]) -> None:
    torch.manual_seed(1)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(model_type, **SHAPE, **settings))
    # Norms and biases begin as constants, which would hide one that is left out.
    for parameter in model.parameters():
        if parameter.dim() == 1:
            parameter.data += 0.2 * torch.randn_like(parameter)
    model.to(dtype).save_pretrained(folder, max_shard_size="500KB")


def score(name: str, folder: Path, texts: list[list[int]] | None) -> dict[str, Any]:
    model, scored = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32), []
    sampling = {"do_sample": True, "top_k": 0, "max_length": POSITIONS}
    for tokens in texts or model.generate(torch.tensor([[3], [4]]), **sampling).tolist():
        logprobs = model(torch.tensor([tokens])).logits[0, :-1].log_softmax(dim=-1)
        scored.append({"tokens": tokens, "logprobs": logprobs[range(len(tokens) - 1), tokens[1:]].tolist()})
    return {"name": name, "folder": str(folder), "texts": scored}


def main(output: Path) -> None:
    torch.set_grad_enabled(False)
    models = []
    for name, count in PUBLISHED.items():
        folder = Path(snapshot_download(name, allow_patterns=["*.json", "model*.safetensors"]))
        tokenizer = PreTrainedTokenizerFast.from_pretrained(folder)
        models.append(score(name, folder, [tokenizer.encode(text)[:POSITIONS] for text in LONG_TEXTS[:count]]))
    for model_type, dtype, settings in ARCHITECTURES:
        save_random_model(output / model_type, model_type, dtype, settings)
        models.append(score(model_type, output / model_type, None))
    (output / "models.json").write_text(json.dumps(models), encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
