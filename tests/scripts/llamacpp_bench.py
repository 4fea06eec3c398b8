"""llama.cpp's side of `make bench-engine`, with the same work as the engine's `examples/engine_bench.rs`.

python llamacpp_bench.py MODEL.gguf THREADS
< prompt-N | decode-P | batch-S    a prompt of N tokens; 32 tokens from position P on; 16 steps of S sequences
> {"tokens": 32, "seconds": 0.6}   the time inside llama_decode, logits included; nothing is sampled
"""

import json
import sys
import time

from llamacpp import Model, Row

POSITIONS = 4352
SEQUENCES = 8
DECODED = 32
BATCH_STEPS = 16
# The most rows that llama.cpp takes at once by default.
CHUNK = 2048


def row(position: int, sequence: int, logits: bool) -> Row:
    """Some token, the same for the same place as on the engine's side."""
    return 1000 + (37 * position + 101 * sequence) % 20000, position, sequence, logits


class Bench:
    def __init__(self, path: str, threads: int) -> None:
        self.model = Model(path, threads, POSITIONS, SEQUENCES)
        # The length of the prompt in the cache, if nothing has followed it.
        self.filled = 0

    def step(self, rows: list[Row]) -> float:
        self.model.fill(rows)
        began = time.perf_counter()
        self.model.decode()
        return time.perf_counter() - began

    def prompt(self, tokens: int) -> tuple[int, float]:
        self.model.clear()
        self.filled = tokens
        rows = [row(position, 0, position + 1 == tokens) for position in range(tokens)]
        return tokens, sum(self.step(rows[first : first + CHUNK]) for first in range(0, tokens, CHUNK))

    def decode(self, first: int) -> tuple[int, float]:
        if self.filled != first:
            self.prompt(first)
        self.filled = -1
        return DECODED, sum(self.step([row(position, 0, True)]) for position in range(first, first + DECODED))

    def batch(self, sequences: int) -> tuple[int, float]:
        self.model.clear()
        self.filled = -1
        steps = ([row(position, sequence, True) for sequence in range(sequences)] for position in range(BATCH_STEPS))
        return BATCH_STEPS * sequences, sum(self.step(rows) for rows in steps)


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    bench = Bench(sys.argv[1], int(sys.argv[2]))
    works = {"prompt": bench.prompt, "decode": bench.decode, "batch": bench.batch}
    print(json.dumps({"ready": True}), flush=True)
    for line in sys.stdin:
        kind, size = line.split("-")
        tokens, seconds = works[kind](int(size))
        print(json.dumps({"tokens": tokens, "seconds": seconds}), flush=True)


if __name__ == "__main__":
    main()
