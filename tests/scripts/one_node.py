"""A local cluster of one node on two threads, for benchmarks that use the HTTP API."""

import json
import pathlib
import re
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

TIMEOUT = 900
THREADS = 2


@dataclass
class Server:
    url: str
    # The process that has the weights.
    pid: int

    def post(self, route: str, body: dict[str, Any]) -> Any:
        """Returns the response, from which the caller reads."""
        headers = {"content-type": "application/json"}
        request = urllib.request.Request(self.url + route, json.dumps(body).encode(), headers)
        return urllib.request.urlopen(request, timeout=TIMEOUT)

    def model(self) -> str:
        with urllib.request.urlopen(f"{self.url}/models", timeout=TIMEOUT) as response:
            return str(json.load(response)["data"][0]["id"])


def node_of(up: int) -> int:
    tasks = pathlib.Path(f"/proc/{up}/task").glob("*/children")
    children = [int(child) for task in tasks for child in task.read_text().split()]
    return next(child for child in children if b"\0node\0" in pathlib.Path(f"/proc/{child}/cmdline").read_bytes())


@contextmanager
def one_node(binary: str, model: str, folder: pathlib.Path, options: Sequence[str] = ()) -> Iterator[Server]:
    folder.mkdir(exist_ok=True)
    log, shape = folder / "up.log", f"--coordinators 1 --nodes 1 --threads {THREADS} --no-example".split()
    command = [binary, "up", "--data-dir", str(folder / "cluster"), "--model", model, *shape, *options]
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as up:
        try:
            deadline = time.monotonic() + TIMEOUT
            while not (url := re.search(r"http://127\.0\.0\.1:\d+/v1", log.read_text())):
                if up.poll() is not None or time.monotonic() > deadline:
                    sys.exit(f"the cluster did not get ready: {log.read_text()[-1000:]}")
                time.sleep(0.01)
            yield Server(url.group(), node_of(up.pid))
        finally:
            up.terminate()
