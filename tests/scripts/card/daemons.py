"""Starts and ends the trial's own processes, each with a log, and waits for conditions."""

import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import TypeVar

from card.report import TrialError

T = TypeVar("T")

POLL_SECONDS = 0.5
# A node lets its engine finish its streams and exit.
STOP_SECONDS = 30
LOG_TAIL_CHARACTERS = 1500


def wait_for(what: str, find: Callable[[], T | None], seconds: float) -> T:
    """Returns the first result that is neither `None` nor `False`."""
    deadline = time.monotonic() + seconds

    while True:
        found = find()
        if found is not None and found is not False:
            return found

        if time.monotonic() > deadline:
            raise TrialError(f"waited {seconds:.0f} s in vain for {what}")
        time.sleep(POLL_SECONDS)


def free_port(*offsets: int) -> int:
    """Returns a port that is free together with those at these distances, below the range of outgoing connections."""
    for port in range(21_000, 31_000, 1001):
        try:
            with ExitStack() as listeners:
                for offset in (0, *offsets):
                    listeners.enter_context(socket.create_server(("127.0.0.1", port + offset)))
        except OSError:
            continue

        return port

    raise TrialError("no port from 21000 to 31000 is free: stop what listens there")


class Daemon:
    def __init__(self, command: list[str], log: Path, variables: dict[str, str]) -> None:
        self.log = log

        # In a session of its own, the process gets no Ctrl-C, and the trial can end it in order.
        with log.open("a") as output:
            self.process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=variables, start_new_session=True
            )

    def ensure_running(self) -> None:
        if self.process.poll() is not None:
            tail = self.log.read_text(errors="replace")[-LOG_TAIL_CHARACTERS:]
            raise TrialError(f"{self.log.stem} has exited with {self.process.returncode}: {tail}")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def stop(self) -> None:
        self.process.terminate()

        try:
            self.process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self.kill()
