"""Writes the embedding of each FILE.gguf to FILE.f32, as the gguf package decodes it."""

import sys
from pathlib import Path

from gguf import GGUFReader, dequantize

if __name__ == "__main__":
    for path in map(Path, sys.argv[1:]):
        tensor = next(tensor for tensor in GGUFReader(path).tensors if tensor.name == "token_embd.weight")
        path.with_suffix(".f32").write_bytes(dequantize(tensor.data, tensor.tensor_type).astype("<f4").tobytes())
