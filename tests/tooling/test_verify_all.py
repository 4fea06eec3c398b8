"""`make verify` goes on where it was stopped. The verifications are those of a small checkout of the test's own."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import verify_all
from processes import wait_until

ROOT = Path(__file__).resolve().parents[2]
TARGETS = """
verify-first verify-second: ; echo $@ >>started
verify-first: ## Passes
verify-second: ## Passes
verify-third: ## Hangs or fails on request
\techo $@ >>started
\tif test -e hang; then echo $$$$ >pid.partial && mv pid.partial pid && exec sleep 600; fi
\ttest ! -e fail
verify-upgrade: ## Needs FROM
\techo $@ >>started
"""


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    (tmp_path / "tests/make").mkdir(parents=True)
    (tmp_path / "tests/make/verify.mk").write_text(TARGETS)
    (tmp_path / "Makefile").write_text("include tests/make/verify.mk\n")
    commit = "git init -q && git add . && git -c user.name=a -c user.email=a@example.com commit -qm a"
    subprocess.run(commit, shell=True, cwd=tmp_path, check=True)
    return tmp_path


def start(checkout: Path, *arguments: str) -> subprocess.Popen[str]:
    environment = {name: value for name, value in os.environ.items() if name not in ("FROM", "MAKEFLAGS")}
    command = [sys.executable, verify_all.__file__, *arguments]
    return subprocess.Popen(command, cwd=checkout, env=environment, stdout=subprocess.PIPE, text=True)


def finish(checkout: Path, run: subprocess.Popen[str]) -> tuple[int, list[str], dict[str, str]]:
    """Returns the exit code, the verifications that were started, and the table."""
    table = run.communicate()[0].partition("COMMIT\n")[2]
    started = checkout / "started"
    names = started.read_text().replace("verify-", "").split() if started.exists() else []
    started.unlink(missing_ok=True)
    return run.returncode, names, dict(re.findall(r"verify-(\w+) +(.*)", table))


def test_a_stopped_run_goes_on_with_the_third_and_a_complete_one_starts_over(checkout: Path) -> None:
    (checkout / "hang").touch()
    run = start(checkout)
    wait_until("the third verification", (checkout / "pid").exists)
    run.send_signal(signal.SIGTERM)
    status, started, table = finish(checkout, run)
    assert (status, started, table["third"]) == (130, ["first", "second", "third"], "not run")
    assert not Path("/proc", (checkout / "pid").read_text().strip(), "cwd").exists(), "the third one still runs"

    (checkout / "hang").unlink()
    status, started, table = finish(checkout, start(checkout))
    assert (status, started, table.pop("upgrade")) == (0, ["third"], "skipped  needs FROM")
    commit = subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], cwd=checkout, text=True).strip()
    assert [bool(re.fullmatch(rf"passed +\d+:\d\d:\d\d  {commit}", row)) for row in table.values()] == [True] * 3
    assert finish(checkout, start(checkout))[:2] == (0, ["first", "second", "third"])


@pytest.mark.parametrize(("fault", "arguments"), [("fail", []), ("hang", ["--hours=0.0003"])])
def test_a_failure_stops_no_other_and_is_repeated(checkout: Path, fault: str, arguments: list[str]) -> None:
    (checkout / fault).touch()
    status, _, table = finish(checkout, start(checkout, "verify-third", *arguments))
    assert (status, table["third"].split()[0]) == (1, "FAILED")
    assert finish(checkout, start(checkout, "--list"))[:2] == (0, [])
    (checkout / fault).unlink()
    assert finish(checkout, start(checkout))[:2] == (0, ["first", "second", "third"])


def test_the_needs_are_those_of_existing_verifications() -> None:
    assert set(verify_all.NEEDS) <= set(verify_all.verifications(ROOT))
