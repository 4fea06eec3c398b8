"""Removes a profile's incremental caches, and the artifacts of earlier dependencies, features and settings.

Usage: prune_target.py target/debug, through `make prune`. Cargo never deletes an artifact, and names those in use
only while it builds. So this brings the build up to date, and keeps what that needs.
"""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

# The commands of `make build` and `make lint`.
COMMANDS = [
    ["build", "--lib", "--bins", "--tests"],
    ["clippy", "--all-targets", "--", "--deny", "warnings"],
]
# All files of one compilation have this hash in their names.
UNIT_HASH = re.compile(r"-([0-9a-f]{16})(?:\.|$)")


def used_files() -> Iterator[Path]:
    for command, *arguments in COMMANDS:
        cargo = ["cargo", command, "--workspace", "--locked", "--message-format=json-render-diagnostics", *arguments]
        for line in subprocess.run(cargo, stdout=subprocess.PIPE, text=True, check=True).stdout.splitlines():
            yield from map(Path, json.loads(line).get("filenames", []))


def stale_files(folder: Path, used: list[Path]) -> list[Path]:
    """Cargo reports a final artifact by its hard link outside `deps`, so files are compared by their inodes."""
    inodes = {file.stat().st_ino for file in used if file.exists()}
    files = [file for part in ("deps", "examples") for file in (folder / part).glob("*") if file.is_file()]
    units = {file: found[1] for file in files if (found := UNIT_HASH.search(file.name))}
    kept = {unit for file, unit in units.items() if file.stat().st_ino in inodes}
    return [file for file, unit in units.items() if unit not in kept]


def main(folder: Path) -> None:
    free = shutil.disk_usage(".").free
    # First, since the build may need the space.
    shutil.rmtree(folder / "incremental", ignore_errors=True)
    try:
        used = list(used_files())
    except subprocess.CalledProcessError:
        sys.exit("Only the incremental caches are removed: fix the errors above, and run make prune again.")
    for file in stale_files(folder, used):
        file.unlink()
    print(f"Freed {(shutil.disk_usage('.').free - free) / 2**30:.1f} GiB.")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
