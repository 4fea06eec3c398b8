"""Prints cargo's options for the tests of the crates whose files differ from a commit.

Usage: changed_crates.py COMMIT [TEST_PROGRAM…], through `make check`. Unit tests are always selected, and of the other
test programs only the named ones. The crates that depend on a changed one are left to clippy and to `make test`.
"""

import json
import subprocess
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

ROOT = Path(__file__).resolve().parents[2]
# A change to one of these files can affect every crate.
GLOBAL_FILES = {"Cargo.toml", "Cargo.lock", "rust-toolchain.toml", ".cargo/config.toml"}
# No quick test reads these parts of the crate `tests`, whose unit tests need a build of the whole product.
UNREAD_FOLDERS = (
    "tests/contract/",
    "tests/deployment/",
    "tests/make/",
    "tests/scripts/",
    "tests/sdk/",
    "tests/tooling/",
)
BINARY = "helixflow"
# The tests of the source tree, and the two packages that keep the features of the whole workspace.
ALWAYS = {"helixflow-tidy", "helixflow-features", BINARY}


@dataclass(frozen=True)
class Crate:
    name: str
    folder: PurePosixPath
    # Its test programs beside the unit tests.
    programs: frozenset[str]


def read_crates(root: Path) -> list[Crate]:
    metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"], cwd=root))
    return [
        Crate(
            package["name"],
            PurePosixPath(Path(package["manifest_path"]).parent.relative_to(metadata["workspace_root"])),
            frozenset(target["name"] for target in package["targets"] if "test" in target["kind"]),
        )
        for package in metadata["packages"]
    ]


def changed_files(root: Path, commit: str) -> list[str]:
    """Returns the files that differ from a commit, with the untracked ones and both names of a moved one."""

    def git(*arguments: str) -> list[str]:
        return subprocess.check_output(["git", *arguments], cwd=root, text=True).split("\0")[:-1]

    untracked = git("ls-files", "-z", "--others", "--exclude-standard")
    return git("diff", "-z", "--name-only", "--no-renames", commit, "--") + untracked


def changed_crates(crates: list[Crate], files: Iterable[str]) -> set[Crate]:
    """A file belongs to the innermost crate whose folder has it. A crate's `tests` folder may be a further crate."""
    changed = set()
    for file in files:
        if file in GLOBAL_FILES:
            return set(crates)
        owners = [crate for crate in crates if PurePosixPath(file).is_relative_to(crate.folder)]
        if owners and not file.startswith(UNREAD_FOLDERS):
            changed.add(max(owners, key=lambda crate: len(crate.folder.parts)))

    test_folders = {crate.folder / "tests" for crate in changed}
    return changed | {crate for crate in crates if crate.folder in test_folders}


def cargo_options(changed: set[Crate], wanted_programs: set[str]) -> list[str]:
    names = {crate.name for crate in changed}
    programs = {program for crate in changed for program in crate.programs} & wanted_programs
    packages = ALWAYS | names | ({"helixflow-nvml-stub"} if "devices" in programs else set())
    return [
        *(f"--package={package}" for package in sorted(packages)),
        "--lib",
        *(["--bins"] if BINARY in names else []),
        *(f"--test={program}" for program in sorted(programs)),
    ]


def main(commit: str, wanted_programs: set[str]) -> None:
    crates = read_crates(ROOT)
    try:
        # A source archive has no history to compare with.
        changed = changed_crates(crates, changed_files(ROOT, commit)) if (ROOT / ".git").exists() else set(crates)
    except subprocess.CalledProcessError:
        sys.exit(f"Git cannot compare the checkout with {commit!r}: name a commit, such as SINCE=origin/main")
    names = ", ".join(sorted(crate.name for crate in changed)) or "none"
    print(f"Crates that have changed since {commit}: {names}", file=sys.stderr)
    print(*cargo_options(changed, wanted_programs))


if __name__ == "__main__":
    main(sys.argv[1], set(sys.argv[2:]))
