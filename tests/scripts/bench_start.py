"""Compares the time from a GGUF file to the first token, and the peak memory, with llama.cpp's server.

    python bench_start.py HELIXFLOW MODEL.gguf

The file is in the page cache. A first start of `helixflow up` hashes and copies it; a later one finds the copy. Both
also start a coordinator. Memory is the peak resident size of the process that has the weights, after a prompt of
a few tokens, as a multiple of the file's size.
"""

import os
import pathlib
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from one_node import THREADS, TIMEOUT, Server, one_node

ROUNDS = 3
CONTEXT = 8192


@contextmanager
def llamacpp(model: str) -> Iterator[Server]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    script = pathlib.Path(__file__).with_name("llama_server.py")
    command = [sys.executable, str(script), model, *map(str, (port, 1, CONTEXT, THREADS))]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield Server(f"http://127.0.0.1:{port}/v1", process.pid)
        finally:
            process.kill()


def first_token(starting: AbstractContextManager[Server]) -> tuple[float, int]:
    """Returns the seconds until the first token, and the peak memory in bytes."""
    began = time.monotonic()
    with starting as server:
        while True:
            try:
                server.post("/completions", {"model": server.model(), "prompt": "a", "max_tokens": 1}).read()
                break
            except OSError:
                if time.monotonic() > began + TIMEOUT:
                    raise
                time.sleep(0.01)
        seconds = time.monotonic() - began
        return seconds, 1024 * int(
            re.findall(r"VmHWM:\s*(\d+)", pathlib.Path(f"/proc/{server.pid}/status").read_text())[0]
        )


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    _, binary, model = sys.argv
    results: dict[str, list[tuple[float, int]]] = {"llama.cpp": [], "first start": [], "later start": []}
    first_token(llamacpp(model))
    for _ in range(ROUNDS):
        results["llama.cpp"].append(first_token(llamacpp(model)))
        with tempfile.TemporaryDirectory() as folder:
            os.environ["XDG_CACHE_HOME"] = folder
            for name in ("first start", "later start"):
                results[name].append(
                    first_token(one_node(binary, model, pathlib.Path(folder), ["--context", str(CONTEXT)]))
                )
    print("row          seconds  to llama.cpp  memory")
    for name, rounds in results.items():
        ratio = statistics.median(own[0] / peer[0] for own, peer in zip(rounds, results["llama.cpp"], strict=True))
        seconds, memory = (statistics.median(values) for values in zip(*rounds, strict=True))
        print(f"{name:12} {seconds:7.2f}  {ratio:12.2f}  {memory / os.path.getsize(model):6.2f}")


if __name__ == "__main__":
    main()
