"""Keeps the built dependencies outside the checkout, for the next run of CI on the same machine.

    dependency_cache.py restore
    dependency_cache.py save CARGO_BUILD_COMMAND…

The cache is one archive with the artifacts that the last build has used from registries. Cargo checks their
fingerprints itself, so the archive needs no key. Crates of the checkout are never cached. A cache that is missing,
damaged or cannot be written only costs time.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from zipfile import BadZipFile, ZipFile

# All files and folders of one compilation have this hash in their names.
UNIT_HASH = re.compile(r"-([0-9a-f]{16})(?:[./]|$)")
PARTS = (".fingerprint", "build", "deps")


def archive_path() -> Path:
    caches = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return Path(os.environ.get("HELIXFLOW_CI_CACHE") or caches / "helixflow-ci") / "dependencies.zip"


def unit_of(path: str) -> str | None:
    hashes = UNIT_HASH.findall(path)
    return hashes[-1] if hashes else None


def used_units(build: list[str]) -> set[str]:
    """Repeats a finished build, which makes cargo name its artifacts."""
    output = subprocess.run([*build, "--message-format=json"], capture_output=True, text=True, check=True).stdout
    units = set()
    for message in map(json.loads, output.splitlines()):
        if message.get("package_id", "").startswith("registry+"):
            units |= {unit_of(path) for path in [*message.get("filenames", []), message.get("out_dir", "")]}
    return {unit for unit in units if unit}


def files_of(profile: Path, units: set[str]) -> Iterator[Path]:
    for entry in (entry for part in PARTS for entry in (profile / part).glob("*") if unit_of(entry.name) in units):
        yield from (file for file in [entry, *entry.rglob("*")] if file.is_file())


def save(profile: Path, archive: Path, build: list[str]) -> str:
    files = {str(file.relative_to(profile)): file for file in files_of(profile, used_units(build))}
    if archive.exists():
        with ZipFile(archive) as cached:
            if set(cached.namelist()) == set(files):
                return f"{archive} is up to date"
    archive.parent.mkdir(parents=True, exist_ok=True)
    # Another run may read the archive meanwhile.
    with tempfile.TemporaryDirectory(dir=archive.parent) as folder:
        with ZipFile(partial := Path(folder) / archive.name, "w", strict_timestamps=False) as written:
            for name, file in files.items():
                written.write(file, name)
        partial.replace(archive)
    return f"Saved {archive.stat().st_size >> 20} MiB in {archive}"


def restore(profile: Path, archive: Path) -> str:
    if profile.exists():
        return f"{profile} exists, so nothing is restored"
    if not archive.exists():
        return f"There is no cache at {archive}"
    partial, now = profile.with_suffix(".partial"), time.time_ns()
    try:
        with ZipFile(archive) as cached:
            for entry in cached.infolist():
                file = Path(cached.extract(entry, partial))
                file.chmod(entry.external_attr >> 16 & 0o777)
                # Cargo rebuilds an artifact that is older than one of its dependencies.
                os.utime(file, ns=(now, now))
        partial.rename(profile)
    finally:
        shutil.rmtree(partial, ignore_errors=True)
    return f"Restored {archive}"


def main(command: str, build: list[str]) -> None:
    profile, archive = Path(os.environ.get("CARGO_TARGET_DIR", "target")) / "debug", archive_path()
    try:
        try:
            print(save(profile, archive, build) if command == "save" else restore(profile, archive))
        except (BadZipFile, EOFError, NotImplementedError) as error:
            archive.unlink()
            print(f"Removed the damaged cache {archive}: {error}")
    except (OSError, subprocess.CalledProcessError) as error:
        print(f"Going on without the cache {archive}: {error}")


if __name__ == "__main__":
    if sys.argv[1:2] not in (["restore"], ["save"]):
        sys.exit(__doc__)
    main(sys.argv[1], sys.argv[2:])
