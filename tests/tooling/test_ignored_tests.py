"""Every ignored Rust test is run by a verification of `make verify`."""

import json
import shlex
import subprocess
from dataclasses import dataclass
from pathlib import Path

from verify_all import verifications

ROOT = Path(__file__).resolve().parents[2]
OPTIONS_WITH_VALUES = {"--package", "--profile", "--test", "--test-threads"}
# These are programs that other tests of `devices` start.
CHILD_PROCESSES = {"driver_process::reads_devices", "driver_process::finds_gpus_after_its_binary_was_replaced"}


@dataclass(frozen=True)
class RustTest:
    package: str
    # As cargo selects it: `--lib`, `--bins`, or the name of a test program.
    target: str
    name: str


def ignored_tests() -> list[RustTest]:
    command = "cargo nextest list --workspace --tests --locked --cargo-quiet --message-format=json"
    listing = json.loads(subprocess.check_output(command.split(), cwd=ROOT))
    return [
        RustTest(
            suite["package-name"], {"lib": "--lib", "bin": "--bins"}.get(suite["kind"], suite["binary-name"]), name
        )
        for suite in listing["rust-suites"].values()
        for name, case in suite["testcases"].items()
        if case["ignored"]
    ]


def runs(command: str, test: RustTest) -> bool:
    """Whether a line of a recipe runs an ignored test."""
    words = shlex.split(command.partition("cargo test ")[2])
    pairs = list(zip(["", *words], words, strict=False))
    packages = {word for before, word in pairs if before == "--package"}
    targets = {word for before, word in pairs if before == "--test" or word in ("--lib", "--bins")}
    filters = [word for before, word in pairs if before not in OPTIONS_WITH_VALUES and not word.startswith("-")]
    return (
        ("--ignored" in words or "--include-ignored" in words)
        and (not packages or test.package in packages)
        and (not targets or test.target in targets)
        and (not filters or any(part in test.name for part in filters))
    )


def test_every_ignored_test_belongs_to_a_verification() -> None:
    command = ["make", "--dry-run", "--no-print-directory", "FROM=older", *verifications(ROOT)]
    recipes = subprocess.check_output(command, cwd=ROOT, text=True).replace("\\\n", " ").splitlines()
    tests = ignored_tests()
    assert {test.name for test in tests} > CHILD_PROCESSES
    orphans = [
        test for test in tests if test.name not in CHILD_PROCESSES and not any(runs(line, test) for line in recipes)
    ]
    assert not orphans, "let a target in tests/make/verify.mk run these with --ignored"


def test_a_command_that_leaves_a_test_out_is_found() -> None:
    test = RustTest("helixflow-tests", "product", "batches::many_lines")
    assert runs("A=1 cargo test --workspace --test product batches:: -- --ignored --test-threads 1", test)
    assert runs("cargo test --lib --test product -- --include-ignored other many_lines", test)
    for command in [
        "cargo test --workspace --test product batches::",
        "cargo test --workspace --test product streams:: -- --ignored",
        "cargo test --workspace --test policy batches:: -- --ignored",
        "cargo test --workspace --lib -- --ignored",
        "cargo test --package helixflow-raft -- --ignored",
        "echo --ignored",
    ]:
        assert not runs(command, test), command
