"""`make check` selects the tests of the crates that have changed."""

import subprocess
from pathlib import Path

import pytest

from changed_crates import ALWAYS, ROOT, cargo_options, changed_crates, changed_files, read_crates

CRATES = read_crates(ROOT)


def selected(*files: str) -> set[str]:
    options = cargo_options(changed_crates(CRATES, files), {"policy", "node", "devices"})
    return set(options) - {"--lib", *(f"--package={package}" for package in ALWAYS)}


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        ("docs/reference/api.md", ""),
        ("tests/scripts/run_tests.py", ""),
        ("proto/model/src/lib.rs", "--package=helixflow-model"),
        ("proto/helixflow/v1/shard.proto", "--package=helixflow-proto"),
        ("coordinator/policy/tests/policy/main.rs", "--package=helixflow-policy-tests --test=policy"),
        ("coordinator/policy/src/lib.rs", "--package=helixflow-policy --package=helixflow-policy-tests --test=policy"),
        ("coordinator/src/lib.rs", "--package=helixflow-coordinator"),
        ("cli/src/main.rs", "--bins"),
        ("node/src/lib.rs", "--package=helixflow-node --package=helixflow-nvml-stub --test=node --test=devices"),
    ],
)
def test_a_file_selects_its_crate_and_no_slow_program(file: str, expected: str) -> None:
    assert selected(file) == set(expected.split())


def test_the_lock_file_selects_every_crate() -> None:
    assert changed_crates(CRATES, ["Cargo.lock"]) == set(CRATES)


def test_new_moved_and_edited_files_have_changed(tmp_path: Path) -> None:
    script = """git init -q && seq 9 >moved && touch edited same && echo ignored >.gitignore && git add .
        git -c user.name=a -c user.email=a@example.com commit -qm a
        git mv moved there && echo a >edited && touch 'a new file' ignored"""
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True)
    assert set(changed_files(tmp_path, "HEAD")) == {"moved", "there", "edited", "a new file"}
