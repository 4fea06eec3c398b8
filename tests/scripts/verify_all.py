"""Runs every long verification that this machine can run, through `make verify`.

A stopped run goes on with the verifications that have no result, and then repeats the failed ones. When all have
passed, the record is renamed, so that the next run starts over.
"""

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

# A target with a help text. `chaos` and `fuzz` are verifications too.
TARGET = re.compile(r"^(verify-[a-z-]+|chaos|fuzz):.* ## ", re.MULTILINE)
CONDA = "micromamba or mamba or conda"
# What a verification needs and `make` cannot install: root, a variable of make, or programs on the PATH.
NEEDS = {
    "fuzz": ["c++"],
    "verify-artifacts": ["root", "debootstrap", "objdump", CONDA],
    "verify-clients": ["npm"],
    "verify-containers": ["root", "apt-get"],
    "verify-discovery": [f"consul or {CONDA}"],
    "verify-engine-firewall": ["root"],
    "verify-join": ["root"],
    "verify-kubernetes": ["root", "apt-get", "strip", CONDA],
    "verify-month": ["root", "apt-get"],
    "verify-nftables": ["root", "nft"],
    "verify-package": ["root", "debootstrap"],
    "verify-page": ["chromium", "npm"],
    "verify-runbooks": ["chromium"],
    "verify-sdk": ["npm", "go", "javac", "apt-get"],
    "verify-systemd": ["root", "debootstrap", "qemu-system-x86_64", "mke2fs"],
    "verify-terraform": [CONDA],
    "verify-upgrade": ["FROM"],
    "verify-vllm-newest": ["c++"],
}
# The time in which a stopped verification may remove its clusters.
STOP_SECONDS = 30


@dataclass(frozen=True)
class Outcome:
    passed: bool
    seconds: int
    commit: str


def verifications(root: Path) -> list[str]:
    return TARGET.findall((root / "tests/make/verify.mk").read_text())


def is_met(need: str) -> bool:
    if need == "root":
        return os.geteuid() == 0
    return bool(os.environ.get(need)) if need.isupper() else any(map(shutil.which, need.split(" or ")))


def missing(name: str) -> list[str]:
    return [need for need in NEEDS.get(name, []) if not is_met(need)]


def pending(names: list[str], outcomes: dict[str, Outcome]) -> list[str]:
    failed = [name for name in names if name in outcomes and not outcomes[name].passed]
    return [name for name in names if name not in outcomes] + failed


def row(name: str, outcome: Outcome | None) -> str:
    if outcome:
        duration = f"{outcome.seconds // 3600}:{outcome.seconds // 60 % 60:02}:{outcome.seconds % 60:02}"
        return f"{name:28}{'passed' if outcome.passed else 'FAILED':9}{duration:>8}  {outcome.commit}"
    return f"{name:28}skipped  needs {', '.join(missing(name))}" if missing(name) else f"{name:28}not run"


def run(root: Path, name: str, log: Path, limit_seconds: float) -> Outcome:
    describe = ["git", "describe", "--always", "--abbrev=8", "--exclude=*", "--dirty"]
    commit = subprocess.run(describe, cwd=root, capture_output=True, text=True, check=False).stdout.strip()
    began = time.monotonic()
    with log.open("w") as output:
        # The ARGS of `make verify` are this script's.
        command = ["make", "--no-print-directory", name, "ARGS="]
        make = subprocess.Popen(
            command, cwd=root, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )
        try:
            passed = make.wait(limit_seconds) == 0
        except subprocess.TimeoutExpired:
            print(f"Stopped after {limit_seconds:.0f} s: raise --hours", file=output, flush=True)
            passed = False
        finally:
            end_group(make)
    return Outcome(passed, round(time.monotonic() - began), commit or "unknown")


def end_group(leader: subprocess.Popen[bytes]) -> None:
    for number in (signal.SIGTERM, signal.SIGKILL):
        with suppress(ProcessLookupError, subprocess.TimeoutExpired):
            os.killpg(leader.pid, number)
            leader.wait(STOP_SECONDS)


def read_record(record: Path) -> dict[str, Outcome]:
    try:
        return {name: Outcome(**outcome) for name, outcome in json.loads(record.read_text()).items()}
    except FileNotFoundError:
        return {}
    except (ValueError, TypeError, AttributeError):
        sys.exit(f"{record} is no record of verifications: name another file, or start over with --restart")


def run_pending(names: list[str], outcomes: dict[str, Outcome], record: Path, start: Callable[[str], Outcome]) -> None:
    for number, name in enumerate(due := pending(names, outcomes), 1):
        print(f"[{number}/{len(due)}] make {name}", flush=True)
        outcomes[name] = start(name)
        partial = record.with_suffix(".partial")
        partial.write_text(json.dumps({name: asdict(outcome) for name, outcome in outcomes.items()}, indent=2))
        partial.replace(record)
        print(row(name, outcomes[name]), flush=True)


def parse_arguments(known: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make verify ARGS=", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="only these verifications, such as verify-quotas")
    parser.add_argument("--list", action="store_true", help="show the results so far, and run nothing")
    parser.add_argument("--restart", action="store_true", help="forget the results of the selected verifications")
    parser.add_argument("--record", type=Path, default=Path("target/verify/results.json"), help="default: %(default)s")
    parser.add_argument("--hours", type=float, default=24, help="time limit of one verification; default: %(default)s")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.names if name not in known]:
        parser.error(f"there is no verification {unknown[0]}: --list shows them")
    return arguments


def main(root: Path) -> int:
    known = verifications(root)
    arguments = parse_arguments(known)
    names, record = arguments.names or known, arguments.record
    outcomes = {} if arguments.restart and not arguments.names else read_record(record)
    if arguments.restart:
        outcomes = {name: outcome for name, outcome in outcomes.items() if name not in names}
    runnable, status = [name for name in names if not missing(name)], 0
    if not arguments.list:
        record.parent.mkdir(parents=True, exist_ok=True)
        print(f"The logs are in {record.parent}. After a stop, the same command goes on.", flush=True)
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, signal.default_int_handler)
        limit = arguments.hours * 3600
        try:
            run_pending(runnable, outcomes, record, lambda name: run(root, name, record.parent / f"{name}.log", limit))
            status = int(bool(pending(runnable, outcomes)))
        except KeyboardInterrupt:
            status = 128 + signal.SIGINT
        if status == 0 and not arguments.names and record.exists():
            record.replace(record.with_suffix(".done.json"))
    print(f"\n{'VERIFICATION':28}{'RESULT':9}DURATION  COMMIT")
    print(*(row(name, outcomes.get(name)) for name in names), sep="\n")
    return status


if __name__ == "__main__":
    sys.exit(main(Path.cwd()))
