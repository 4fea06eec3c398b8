"""Measures the engine on a GPU beside llama.cpp: prints a table, adds a receipt, and fails when a bar is missed.

Both sides run the same file on the first visible GPU, by turns, as in `bench_engine.py`. Ours is the whole engine,
which chooses the tokens. Theirs is `llama-batched-bench`, which copies the logits to the host and chooses none.

The device `emulated` only tries this script, with small sizes and llama.cpp on the CPU: no bars, and no receipt.
"""

import argparse
import datetime
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from typing import Any, NamedTuple

from bench_engine import Pair, Program, alternate, spread

# A build of llama.cpp that has no such device refuses the name, so it cannot fall back to the CPU unnoticed.
LLAMA_DEVICES = {"cuda": "CUDA0", "hip": "ROCm0", "emulated": "none"}
# llama.cpp rounds the context of a sequence up to a multiple of this.
CONTEXT_STEP = 256


class Work(NamedTuple):
    """One row. Its bar and goal are ratios to llama.cpp, set for an H200 and an 8B model in Q4_K."""

    name: str
    sequences: int
    prompt: int
    tokens: int
    bar: float
    goal: float


def works(prompt: int, tokens: int) -> list[Work]:
    return [
        Work("decode-1", 1, 1, tokens, 1.2, 1.6),
        Work("decode-8", 8, 1, tokens, 1.3, 2.0),
        Work("decode-64", 64, 1, tokens, 1.0, 1.3),
        Work(f"prompt-{prompt}", 1, prompt, 1, 1.0, 1.5),
    ]


class Ours(Program):
    """The engine's example `gpu_bench`."""

    def speed(self, work: Work) -> float:
        print(work.sequences, work.prompt, work.tokens, file=self.input, flush=True)
        return work.sequences * max(work.prompt, work.tokens) / float(self.read()["seconds"])


class Theirs(NamedTuple):
    """Starts `llama-batched-bench` for each measurement. It does the work twice, the first time to warm up."""

    command: tuple[str, ...]

    def speed(self, work: Work) -> float:
        context = work.sequences * ((work.prompt + work.tokens) // CONTEXT_STEP + 1) * CONTEXT_STEP
        sizes = f"-c {context} -npp {work.prompt} -ntg {work.tokens} -npl {work.sequences},{work.sequences}"
        run = subprocess.run(
            [*self.command, *sizes.split()], capture_output=True, text=True, errors="replace", check=False
        )
        results = [json.loads(line) for line in run.stdout.splitlines() if line.startswith("{")]
        if run.returncode != 0 or len(results) != 2:
            sys.exit(f"{run.stderr}\n{' '.join(run.args)} failed: it must be a build for this device")
        return float(results[1]["speed_pp" if work.prompt > 1 else "speed_tg"])


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--device", required=True, choices=LLAMA_DEVICES)
    parser.add_argument("--model", required=True, help="a GGUF file; empty for a tiny one on the emulated device")
    parser.add_argument("--ours", required=True, help="the example gpu_bench")
    parser.add_argument("--theirs", required=True, help="llama-batched-bench")
    parser.add_argument("--kernels", required=True, help="the hash of the generated code")
    parser.add_argument("--receipts", required=True)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    if not options.model and options.device != "emulated":
        sys.exit("no model: give its file with GGUF=FILE")
    if not shutil.which(options.theirs):
        sys.exit(f"{options.theirs} is missing: install llama.cpp, or give the path with LLAMA_BENCH=PROGRAM")
    return options


def measure(options: argparse.Namespace, rows: list[Work]) -> tuple[dict[str, Any], dict[Work, list[Pair]]]:
    """What our side says about device and model, and the pairs of speeds of each row."""
    with tempfile.NamedTemporaryFile(suffix=".gguf") as tiny:
        model = options.model or tiny.name
        if not options.model:
            subprocess.run([options.ours, "tiny-model", model], check=True)
        ours = Ours([options.ours, options.device, model])
        flags = f"--device {LLAMA_DEVICES[options.device]} -ngl 999 --output-format jsonl"
        pairs = alternate(ours, Theirs((options.theirs, "-m", model, *flags.split())), rows, options.rounds)
        ours.close()
    return ours.about, pairs


def main() -> None:
    options = parse()
    is_trial = options.device == "emulated"
    rows = works(prompt=32, tokens=4) if is_trial else works(prompt=2048, tokens=128)
    about, measured = measure(options, rows)
    print("A TRIAL ON THE CPU, which says nothing about any GPU" if is_trial else about["device"])
    print("tokens a second, medians; ratios are medians of paired ratios")
    print("row               ours  spread  llama.cpp  spread  ratio" + ("" if is_trial else "  bar  goal"))
    figures, missed = [], []
    for work, pairs in measured.items():
        ratio = statistics.median(ours / theirs for ours, theirs in pairs)
        cells = "".join(f"{statistics.median(side):11.1f}{spread(side):8.0%}" for side in zip(*pairs, strict=True))
        print(f"{work.name:11}{cells}{ratio:7.2f}" + ("" if is_trial else f"{work.bar:5.1f}{work.goal:6.1f}"))
        figures.append(f"{work.name} {statistics.median(ours for ours, _ in pairs):.0f} tokens/s {ratio:.2f}x")
        if ratio < work.bar:
            missed.append(work.name)
    if is_trial:
        return
    rate = about["bytes"] * statistics.median(ours for ours, _ in measured[rows[0]])
    receipt = (
        f"{options.kernels} {options.device}-speed {datetime.date.today()} {about['device']}, "
        f"{os.path.basename(options.model)}: {', '.join(figures)}, one stream reads {rate / 1e9:.0f} GB/s"
    )
    print(receipt)
    with open(options.receipts, "a", encoding="utf-8") as file:
        print(receipt, file=file)
    if missed:
        sys.exit(f"MISSED: the bars of {', '.join(missed)}")


if __name__ == "__main__":
    main()
