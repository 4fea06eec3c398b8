"""A model with random weights that an unoptimised binary loads at once, so that a test can afford many requests."""

import random
import struct
from pathlib import Path
from string import ascii_lowercase

WIDTH = 64
ALIGNMENT = 32
UINT32, INT32, FLOAT32, STRING, ARRAY = 4, 5, 6, 8, 9
NORMAL, UNKNOWN, CONTROL, BYTE = 1, 2, 3, 6

TOKENS = {"<unk>": UNKNOWN, "<s>": CONTROL, "</s>": CONTROL}
TOKENS |= {f"<0x{byte:02X}>": BYTE for byte in range(256)} | dict.fromkeys(ascii_lowercase, NORMAL)


def text(value: str) -> bytes:
    return struct.pack("<Q", len(value)) + value.encode()


def array(kind: int, values: list[bytes]) -> bytes:
    return struct.pack("<IIQ", ARRAY, kind, len(values)) + b"".join(values)


def metadata() -> dict[str, bytes]:
    """Returns the kind and the value of each key."""
    numbers = {
        "llama.context_length": 256,
        "llama.embedding_length": WIDTH,
        "llama.feed_forward_length": WIDTH,
        "llama.block_count": 1,
        "llama.attention.head_count": 1,
        "tokenizer.ggml.bos_token_id": 1,
        "tokenizer.ggml.eos_token_id": 2,
    }
    return {key: struct.pack("<II", UINT32, number) for key, number in numbers.items()} | {
        "general.architecture": struct.pack("<I", STRING) + text("llama"),
        "llama.attention.layer_norm_rms_epsilon": struct.pack("<If", FLOAT32, 1e-5),
        "tokenizer.ggml.model": struct.pack("<I", STRING) + text("llama"),
        "tokenizer.chat_template": struct.pack("<I", STRING) + text("{{ messages[-1].content }}"),
        "tokenizer.ggml.tokens": array(STRING, [text(token) for token in TOKENS]),
        "tokenizer.ggml.token_type": array(INT32, [struct.pack("<i", kind) for kind in TOKENS.values()]),
        "tokenizer.ggml.scores": array(FLOAT32, [bytes(4)] * len(TOKENS)),
    }


def tensors() -> dict[str, list[float]]:
    generator = random.Random(0)

    def rows(count: int) -> list[float]:
        return [generator.uniform(-1, 1) for _ in range(count * WIDTH)]

    matrices = ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down")
    # Only letters can be the likeliest token, so an answer is text and ends only at its limit.
    output = [0.0] * WIDTH * (len(TOKENS) - len(ascii_lowercase)) + rows(len(ascii_lowercase))
    weights = {"token_embd": rows(len(TOKENS)), "output": output} | {f"blk.0.{name}": rows(WIDTH) for name in matrices}
    return weights | {name: [1.0] * WIDTH for name in ("output_norm", "blk.0.attn_norm", "blk.0.ffn_norm")}


def write_tiny_model(path: Path) -> Path:
    """Writes the model as GGUF in F32, the same bytes each time."""
    keys, weights, data = metadata(), tensors(), b""
    head = b"GGUF" + struct.pack("<IQQ", 3, len(weights), len(keys))
    head += b"".join(text(key) + value for key, value in keys.items())
    for name, values in weights.items():
        shape = [WIDTH] if len(values) == WIDTH else [WIDTH, len(values) // WIDTH]
        head += text(f"{name}.weight") + struct.pack(f"<I{len(shape)}QIQ", len(shape), *shape, 0, len(data))
        data += struct.pack(f"<{len(values)}f", *values)
    path.write_bytes(head + bytes(-len(head) % ALIGNMENT) + data)
    return path
