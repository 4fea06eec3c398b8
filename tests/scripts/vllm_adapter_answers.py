"""Prints vLLM's own greedy answers of a model and of each of its LoRA adapters, as a JSON list.

Usage: MODEL PROMPT ADAPTER...
"""

import json
import os
import sys
from importlib import import_module


def main(model: str, prompt: str, *adapters: str) -> None:
    # vLLM reads these when it is imported.
    os.environ.update(VLLM_TARGET_DEVICE="cpu", VLLM_CPU_KVCACHE_SPACE="1", VLLM_CPU_OMP_THREADS_BIND="nobind")
    os.environ.update(OMP_NUM_THREADS="1", VLLM_NO_USAGE_STATS="1")
    vllm, lora = import_module("vllm"), import_module("vllm.lora.request")
    options = {"dtype": "float32", "enforce_eager": True, "max_model_len": 1024, "max_num_seqs": 8}
    engine = vllm.LLM(model, enable_lora=True, max_lora_rank=8, enable_prefix_caching=False, **options)
    requests = [None, *(lora.LoRARequest(str(number), number, path) for number, path in enumerate(adapters, 1))]
    greedy = vllm.SamplingParams(temperature=0, max_tokens=12)
    print(json.dumps([engine.generate(prompt, greedy, lora_request=one)[0].outputs[0].text for one in requests]))


if __name__ == "__main__":
    main(*sys.argv[1:])
