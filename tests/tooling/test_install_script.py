"""`install.sh` installs a release's binary only if its checksum is right and the machine can run it."""

import functools
import hashlib
import http.server
import os
import platform
import subprocess
import tarfile
import threading
from pathlib import Path

import pytest

SCRIPT = Path(__file__).resolve().parents[2] / "install.sh"
ARCHIVE = f"helixflow-{platform.machine()}-linux.tar.gz"


def write_program(path: Path, line: str) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"#!/bin/sh\n{line}\n")
    path.chmod(0o755)


def publish(release: Path, line: str) -> str:
    write_program(release / "helixflow", line)
    with tarfile.open(release / ARCHIVE, "w:gz") as archive:
        archive.add(release / "helixflow", "helixflow")
    checksum = hashlib.sha256((release / ARCHIVE).read_bytes()).hexdigest()
    (release / "SHA256SUMS").write_text(f"{'0' * 64}  other-{ARCHIVE}\r\n{checksum}  {ARCHIVE}\r\n")
    return checksum


@pytest.fixture
def release(tmp_path: Path) -> Path:
    publish(tmp_path / "a release", "echo helixflow 2")
    write_program(tmp_path / "my bin/helixflow", "echo helixflow 1")
    return tmp_path / "a release"


def install(release: Path, *arguments: str) -> tuple[str, str]:
    """Pipes the script into a shell. Returns its error, and the version that is installed afterwards."""
    folder = release.parent / "my bin"
    command = ["sh", "-s", "--", "--to", str(folder), "--from", str(release), *arguments]
    environment = {"PATH": f"{release.parent / 'machine'}:{os.environ['PATH']}"}
    result = subprocess.run(
        command, check=False, input=SCRIPT.read_text(), env=environment, capture_output=True, text=True
    )
    assert (result.returncode == 0) == (result.stderr == ""), result
    assert os.listdir(folder) == ["helixflow"]
    return result.stderr, subprocess.check_output(folder / "helixflow", text=True).strip()


def test_a_folder_and_a_mirror_replace_the_binary(release: Path) -> None:
    assert install(release) == ("", "helixflow 2")
    checksum = publish(release, "echo helixflow 3")
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=release)
    with http.server.HTTPServer(("127.0.0.1", 0), handler) as mirror:
        threading.Thread(target=mirror.serve_forever, daemon=True).start()
        url = f"--from=http://127.0.0.1:{mirror.server_port}/"
        assert "check --from" in install(release, f"{url}absent")[0]
        assert install(release, url) == ("", "helixflow 3")
        assert install(release, url, "--sha256", checksum.upper()) == ("", "helixflow 3")
        mirror.shutdown()


def test_a_changed_archive_is_never_run(release: Path) -> None:
    checksum, sums = publish(release, "echo helixflow 2"), (release / "SHA256SUMS").read_text()
    publish(release, f"touch '{release}/ran'")
    refusals = [install(release, "--sha256", checksum)]
    (release / "SHA256SUMS").write_text(sums)
    refusals.append(install(release))
    assert all(f"instead of {checksum}" in error and version == "helixflow 1" for error, version in refusals)
    assert not (release / "ran").exists()


@pytest.mark.parametrize(
    ("program", "line", "refusal"),
    [
        ("uname", 'test "$1" = -s && echo Linux || echo riscv64', "riscv64"),
        ("getconf", "echo glibc 2.9", "glibc 2.9"),
        ("getconf", "exit 1", "no glibc"),
    ],
)
def test_a_machine_that_cannot_run_the_binary_is_named(release: Path, program: str, line: str, refusal: str) -> None:
    write_program(release.parent / "machine" / program, line)
    error, version = install(release)
    assert refusal in error
    assert version == "helixflow 1"


def test_a_binary_that_does_not_run_replaces_nothing(release: Path) -> None:
    publish(release, "exit 1")
    error, version = install(release)
    assert "does not run" in error
    assert version == "helixflow 1"
