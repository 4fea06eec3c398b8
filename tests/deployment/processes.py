"""What the tests of deployments share: the paths of the binary and the model, ports, processes and waiting."""

import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NoReturn, TypeVar

import pytest

ROOT = Path(__file__).resolve().parents[2]

# Only a failing test waits this long, so it is generous towards a loaded machine.
PATIENCE_SECONDS = 120.0
POLL_SECONDS = 0.05

REMEDIES = {name: f"put {name} or micromamba on the PATH" for name in ("helm", "terraform", "tflint")}
REMEDIES["node"] = "install Node.js 20 or later"

T = TypeVar("T")

# The log of each process that runs, or that ran during the current test.
LOGS: dict[Path, subprocess.Popen[bytes]] = {}

_given_ports: set[int] = set()


def _configured_file(variable: str, default: str) -> Path:
    path = Path(os.environ.get(variable, ROOT / default)).absolute()
    if not path.is_file():
        raise FileNotFoundError(f"no file at {path}: run make test, or set {variable}")
    return path


def binary() -> Path:
    """Returns the binary `helixflow`."""
    return _configured_file("HELIXFLOW_TEST_BINARY", "target/debug/helixflow")


def model_file() -> Path:
    """Returns the file of the default model."""
    return _configured_file("HELIXFLOW_TEST_MODEL", "target/models/smollm2-135m-instruct.gguf")


def skip_without(what: str, remedy: str) -> NoReturn:
    """Skips the running test, since something that it needs could not be installed. In CI the test fails."""
    reason = f"{what} is missing: {remedy}, then run make test-tools"
    if os.environ.get("CI") == "true":
        pytest.fail(reason)
    pytest.skip(reason)


def program(name: str) -> str:
    """Returns the path of a program that `make test` puts on the PATH."""
    path = shutil.which(name)
    if path is None:
        skip_without(name, REMEDIES.get(name, f"put {name} on the PATH"))
    return path


def free_port() -> int:
    """Returns a free port of 127.0.0.1 that no earlier call has returned.

    It lies below the ports of outgoing connections and of `helixflow up`, which could take it first.
    """
    first = 10_000 + os.getpid() % 100 * 100
    for port in range(first, 20_000):
        if port not in _given_ports:
            _given_ports.add(port)
            with socket.socket() as probe, suppress(OSError):
                probe.bind(("127.0.0.1", port))
                return port
    raise OSError(f"no port from {first} on is free")


def wait_until(what: str, condition: Callable[[], T | None], seconds: float = PATIENCE_SECONDS) -> T:
    """Returns the first true value of `condition`. An `OSError`, as of a server that is starting, means "not yet"."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            value = condition()
            if value:
                return value
            last = repr(value)
        except OSError as error:
            last = repr(error)
        if time.monotonic() > deadline:
            raise AssertionError(f"waited {seconds:.0f} s until {what}; last seen: {last}")
        time.sleep(POLL_SECONDS)


@contextmanager
def running(
    command: Sequence[str | Path], log: Path, environment: Mapping[str, str] | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a process during a `with` block, then kills it with its children.

    Its output is appended to `log`. If a test fails, conftest.py shows the end of it.
    """
    with log.open("ab") as output:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            env={**os.environ, **(environment or {})},
            start_new_session=True,
        )
    LOGS[log] = process
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
