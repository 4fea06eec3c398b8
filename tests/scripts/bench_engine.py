"""Measures the engine beside its peers: prints a table, and writes it as JSON.

    python bench_engine.py --programs FOLDER --work FOLDER --output FILE.json [OPTION…]

All sides run the same work on the same file with the same number of threads, in turns, in one run. The ratio of a row
is the median of its paired ratios. The peer `llama.cpp` is the pinned wheel `xllamacpp` with its own defaults (mapped
file, repacking, flash attention as it chooses); only the number of threads and the sizes are set.

The limit of a row is the nearer of two: the bytes of weights and KV cache that a step reads, by bytes a second, and
its products, by products a second. `machine_limits.c` measures both rates, right after each of our turns.
"""

import argparse
import json
import os
import platform
import re
import shlex
import statistics
import subprocess
import sys
from collections.abc import Sequence
from typing import IO, Any, Protocol, TypeVar, cast

SCRIPTS = os.path.dirname(os.path.abspath(__file__))
# In this order, decoding at a position follows the prompt that fills the cache for it.
WORKS = "prompt-512,prompt-4096,decode-4096,decode-0,batch-8"
# Widths, layers and types of generated models. Eight layers of 8B are far larger than any CPU's cache.
MODELS = "1b-16-q4_k_m,1b-16-q8_0,8b-8-q4_k_m,8b-8-q8_0,a3b-4-q4_k_m"
DECODED = 32
# A multiplication of floats takes as long as this many of bytes.
FLOAT_COST = 4

W = TypeVar("W")
W_contra = TypeVar("W_contra", contravariant=True)
# Our speed and theirs.
Pair = tuple[float, float]
Row = dict[str, Any]


class Measured(Protocol[W_contra]):
    def speed(self, work: W_contra) -> float:
        """Tokens a second."""


class Program:
    """A program that measures what its standard input names and prints one JSON object for each line."""

    def __init__(self, command: list[str]) -> None:
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.name = command[0]
        self.input, self.output = cast(IO[str], self.process.stdin), cast(IO[str], self.process.stdout)
        self.about = self.read()

    def read(self) -> Any:
        line = self.output.readline()
        if not line:
            sys.exit(f"{self.name} ended early")
        return json.loads(line)

    def close(self) -> None:
        self.input.close()
        self.process.wait()


class Side(Program):
    """A program that knows each work by its name."""

    def speed(self, work: str) -> float:
        self.input.write(work + "\n")
        self.input.flush()
        result = self.read()
        return float(result["tokens"] / result["seconds"])


class LlamaBench:
    """Any `llama-bench`, of llama.cpp or of a fork. It cannot decode a batch."""

    def __init__(self, command: str, model: str, threads: int) -> None:
        self.command = [*shlex.split(command), "-m", model, "-t", str(threads), "-r", "1", "-o", "json"]
        usage = subprocess.run([self.command[0], "--help"], capture_output=True, text=True, check=False)
        self.has_depth = "--n-depth" in usage.stdout + usage.stderr

    def speed(self, work: str) -> float:
        kind, size = work.split("-")
        if kind == "batch":
            return float("nan")
        if kind == "prompt":
            options = ["-p", size, "-n", "0"]
        elif size == "0" or self.has_depth:
            options = ["-p", "0", "-n", str(DECODED), *(["-d", size] if self.has_depth else [])]
        else:
            # As ik_llama.cpp names it.
            options = ["-p", "0", "-n", "0", "-gp", f"{size},{DECODED}"]
        run = subprocess.run([*self.command, *options], capture_output=True, text=True, check=False)
        found = re.search(r'"avg_ts": ([\d.]+)', run.stdout)
        if not found:
            sys.exit(f"{shlex.join([*self.command, *options])} has failed: {run.stderr[-500:]}")
        return float(found.group(1))


def limits_of(work_folder: str, threads: int, size: int) -> Any:
    """What the machine can do: bytes read and byte operations a second."""
    program = os.path.join(work_folder, "machine_limits")
    source = os.path.join(SCRIPTS, "machine_limits.c")
    subprocess.run(["gcc", "-O2", "-pthread", source, "-o", program], check=True)
    return json.loads(subprocess.check_output([program, str(threads), str(size)]))


def limit(work: str, limits: dict[str, Any], about: dict[str, Any]) -> float | None:
    """The most tokens a second that the machine permits, or None where it is not known."""
    kind, size = work.split("-")[0], int(work.split("-")[1])
    position = {"prompt": size / 2, "decode": size, "batch": 0}[kind]
    products = about["layer_products"] + FLOAT_COST * position * about["attention_products"]
    seconds = 0.0
    if kind == "prompt":
        # Of the last layer, a prompt needs little more than the keys and values.
        products *= 1 - 1 / about["layers"]
    else:
        products += about["head_products"]
        seconds = (about["bytes"] / (size if kind == "batch" else 1) + position * about["kv_bytes"]) / limits["read"]
    if limits["int8"] is None:
        return 1 / seconds if kind == "decode" else None
    return float(1 / max(seconds, 2 * products / limits["int8"]))


def alternate(ours: Measured[W], theirs: Measured[W], works: list[W], rounds: int) -> dict[W, list[Pair]]:
    """For each work a list of pairs, ours and theirs, after a round of warming up."""
    pairs: dict[W, list[Pair]] = {work: [] for work in works}
    for number in range(rounds + 1):
        for work in works:
            first, second = (ours, theirs) if number % 2 == 0 else (theirs, ours)
            speeds = {first: first.speed(work)}
            speeds[second] = second.speed(work)
            if number > 0:
                pairs[work].append((speeds[ours], speeds[theirs]))
    return pairs


def measure(model: str, name: str, options: argparse.Namespace) -> tuple[list[Row], dict[str, Any]]:
    """All rows of one file."""
    arguments = [model, str(options.threads)]
    ours = Side([os.path.join(options.programs, "engine_bench"), *arguments, *options.kernels])
    sides: dict[str, Side | LlamaBench] = {"ours": ours}
    if options.before:
        sides["before"] = Side([options.before, *arguments, *options.kernels])
    if not options.without_llamacpp:
        sides["llama.cpp"] = Side([sys.executable, os.path.join(SCRIPTS, "llamacpp_bench.py"), *arguments])
    for peer, command in (text.split("=", 1) for text in options.llama_bench):
        sides[peer] = LlamaBench(command, model, options.threads)
    loaded = [side for side in sides.values() if isinstance(side, Side)]
    for side in loaded:
        side.speed("prompt-32")
    shares: dict[str, list[float]] = {work: [] for work in options.rows}
    speeds: dict[str, dict[str, list[float]]] = {work: {side: [] for side in sides} for work in options.rows}
    limits = {}
    for number in range(options.rounds):
        for work in options.rows:
            for label, measured in list(sides.items())[:: -1 if number % 2 else 1]:
                speeds[work][label].append(measured.speed(work))
                # With experts, the weights that a step reads depend on its tokens, so no limit is known.
                if measured is ours and not ours.about["has_experts"]:
                    # On a shared machine, the limits change from minute to minute.
                    limits = limits_of(options.work, options.threads, ours.about["bytes"])
                    most = limit(work, limits, ours.about)
                    shares[work] += [speeds[work][label][-1] / most] if most else []
    for side in loaded:
        side.close()
    rows = [summarize(f"{name} {work}", speeds[work], shares[work]) for work in options.rows]
    return rows, {**limits, "kernels": ours.about["kernels"]}


def summarize(name: str, speeds: dict[str, list[float]], shares: list[float]) -> Row:
    own = speeds.pop("ours")
    peers = {peer: theirs for peer, theirs in speeds.items() if theirs[0] > 0}
    ratios = {
        peer: statistics.median(mine / other for mine, other in zip(own, theirs, strict=True))
        for peer, theirs in peers.items()
    }
    share = statistics.median(shares) if shares else None
    return {"name": name, "unit": "tokens/s", "ours": own, "peers": peers, "ratios": ratios, "share": share}


def machine() -> dict[str, Any]:
    """The machine by what matters for speed, never by its name, and how busy others keep it."""
    with open("/proc/cpuinfo", encoding="utf-8") as file:
        models = [line.split(":", 1)[1].strip() for line in file if line.startswith("model name")]
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return {
        "cpu": models[0] if models else platform.machine(),
        "cores": os.cpu_count(),
        "memory_gib": round(memory / 2**30, 1),
        "kernel": platform.release(),
        "load_before": os.getloadavg()[0],
        "limits": {},
    }


def spread(values: Sequence[float]) -> float:
    """How far apart the values lie, as a share of their median."""
    return (max(values) - min(values)) / statistics.median(values)


def print_table(rows: list[Row]) -> None:
    peers = list(dict.fromkeys(peer for row in rows for peer in row["ratios"]))
    header = ["row", "tokens/s", "spread", *(f"to {peer}" for peer in peers), "of the limit"]
    table = [header]
    for row in rows:
        ratios = [f"{row['ratios'][peer]:.2f}" if peer in row["ratios"] else "" for peer in peers]
        share = f"{row['share']:.0%}" if row["share"] else ""
        table.append(
            [row["name"], f"{statistics.median(row['ours']):.1f}", f"{spread(row['ours']):.0%}", *ratios, share]
        )
    widths = [max(len(line[column]) for line in table) for column in range(len(header))]
    for line in table:
        print("  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip())


def parse() -> argparse.Namespace:
    def names(text: str) -> list[str]:
        return text.split(",")

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", type=names, default=MODELS, help="GGUF files, or WIDTH-LAYERS-TYPE to generate")
    parser.add_argument("--rows", type=names, default=WORKS, help="prompt-TOKENS, decode-POSITION, batch-SEQUENCES")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--kernels", nargs=1, default=[], help="ours, in place of the best this machine can run")
    parser.add_argument("--llama-bench", action="append", default=[], metavar="NAME=COMMAND", help="a further peer")
    parser.add_argument("--before", metavar="PROGRAM", help="the engine_bench of another revision, as a further peer")
    parser.add_argument("--without-llamacpp", action="store_true")
    parser.add_argument("--programs", required=True, help="the folder of the engine's optimised examples")
    parser.add_argument("--work", required=True, help="the folder for generated models, which stay there")
    parser.add_argument("--output", required=True)
    return parser.parse_args()


def model_file(name: str, options: argparse.Namespace) -> str:
    if name.endswith(".gguf"):
        return name
    path = os.path.join(options.work, f"{name}.gguf")
    if not os.path.exists(path):
        generator = os.path.join(options.programs, "synthetic_model")
        subprocess.run([generator, *name.split("-"), f"{path}.partial"], check=True)
        os.rename(f"{path}.partial", path)
    return path


def main() -> None:
    options = parse()
    os.makedirs(options.work, exist_ok=True)
    os.makedirs(os.path.dirname(os.path.abspath(options.output)), exist_ok=True)
    about = machine()
    rows = []
    for name in options.models:
        print(f"measuring {name}, {options.threads} threads, {options.rounds} rounds", file=sys.stderr)
        measured, about["limits"][name] = measure(model_file(name, options), os.path.basename(name), options)
        rows += measured
    with open(options.output, "w", encoding="utf-8") as file:
        json.dump({"bench": "engine", "machine": about, "rows": rows}, file, indent=1)
    print(json.dumps(about))
    print_table(rows)


if __name__ == "__main__":
    main()
