"""What the verifications of a binary share: a folder for their processes, and the table of their results."""

import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from processes import PATIENCE_SECONDS


class Report:
    """Prints one row for each check as soon as it is known, and remembers whether a bar was missed."""

    def __init__(self) -> None:
        self.missed = 0

    def add(self, check: str, result: str, is_met: bool | None = None) -> None:
        """Adds a row. A figure without a bar has no `is_met`."""
        self.missed += is_met is False
        verdict = {True: "ok", False: "MISSED", None: ""}[is_met]
        print(f"{verdict:7}{check:70} {result}", flush=True)


def stop(process: subprocess.Popen[bytes]) -> None:
    """Stops a process as systemd does."""
    process.terminate()
    process.wait(PATIENCE_SECONDS)


def verify(checks: Callable[[Path, Report], None]) -> NoReturn:
    """Runs the checks in a temporary folder, which is kept if they fail, and exits with their verdict."""
    # The processes have sessions of their own, so only unwinding stops them.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    folder, report = Path(tempfile.mkdtemp(prefix="helixflow-verify-")), Report()
    print(f"Logs and data are in {folder}, which is removed if all checks pass.", flush=True)
    checks(folder, report)
    if report.missed:
        sys.exit(f"{report.missed} checks failed: see the logs in {folder}")
    shutil.rmtree(folder)
    sys.exit(0)
