"""The results of a trial, and the archive that holds them together with the GPU's readings and the logs."""

import json
import zipfile
from collections import Counter
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from pathlib import Path


class TrialError(Exception):
    """A step cannot go on. The message says why."""


class Result(StrEnum):
    PASSED = "passed"
    FAILED = "FAILED"
    # A goal for speed is not met, which does not fail the trial.
    MISSED = "missed"
    MEASURED = "measured"
    SKIPPED = "skipped"


@dataclass
class Row:
    step: str
    check: str
    result: Result
    detail: str


@dataclass
class Report:
    has_gpu: bool
    # The versions and the hardware.
    setup: dict[str, str] = field(default_factory=dict)
    rows: list[Row] = field(default_factory=list)
    # The duration of each step that has ended.
    seconds: dict[str, int] = field(default_factory=dict)
    # Further files of the archive, by their names in it.
    files: dict[str, bytes] = field(default_factory=dict)
    # The step to which new rows belong.
    step: str = ""

    def add(self, check: str, result: Result, detail: str) -> None:
        self.rows.append(Row(self.step, check, result, detail))
        print(f"  {result:9}{check}: {detail}", flush=True)

    def check(self, check: str, holds: bool, detail: str) -> None:
        self.add(check, Result.PASSED if holds else Result.FAILED, detail)

    def check_on_gpu(self, check: str, holds: bool, detail: str) -> None:
        self.add_on_gpu(check, Result.PASSED if holds else Result.FAILED, detail)

    def goal(self, check: str, is_met: bool, detail: str) -> None:
        self.add_on_gpu(check, Result.PASSED if is_met else Result.MISSED, detail)

    def figure(self, check: str, detail: str) -> None:
        self.add_on_gpu(check, Result.MEASURED, detail)

    def add_on_gpu(self, check: str, result: Result, detail: str) -> None:
        """Adds a result that means something only on a GPU."""
        if self.has_gpu:
            self.add(check, result, detail)
        else:
            self.add(check, Result.SKIPPED, f"needs a GPU; without one: {detail}")

    def has_failed(self) -> bool:
        return any(row.result == Result.FAILED for row in self.rows)

    def summary(self) -> str:
        counts = Counter(row.result for row in self.rows)
        results = ", ".join(f"{counts[result]} {result.lower()}" for result in Result)
        return f"{results}, in {sum(self.seconds.values()) / 60:.1f} minutes"

    def markdown(self) -> str:
        lines = ["# HelixFlow on one GPU", "", self.summary(), ""]
        lines += [f"- {name}: {value}" for name, value in self.setup.items()]
        lines += ["", "| step | check | result | details |", "|---|---|---|---|"]

        for row in self.rows:
            detail = " ".join(row.detail.replace("|", "\\|").split())
            lines.append(f"| {row.step} | {row.check} | {row.result} | {detail} |")

        return "\n".join(lines) + "\n"

    def write(self, archive: Path, logs: list[Path]) -> None:
        """Replaces the archive as a whole, so that a trial that is killed leaves the report of its earlier steps."""
        results = {"setup": self.setup, "seconds": self.seconds, "rows": [asdict(row) for row in self.rows]}
        partial = archive.with_suffix(".partial")

        with zipfile.ZipFile(partial, "w", zipfile.ZIP_DEFLATED) as output:
            output.writestr("report.md", self.markdown())
            output.writestr("report.json", json.dumps(results, indent=2))

            for name, content in self.files.items():
                output.writestr(name, content)
            for log in logs:
                output.write(log, f"logs/{log.name}")

        partial.replace(archive)
