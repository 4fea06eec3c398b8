"""A second checkout reuses the dependencies that the first one has built, and builds without them too."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import dependency_cache

ROOT = Path(__file__).resolve().parents[2]
BUILD = ["cargo", "build", "--offline"]
# This dependency has a build script, and the workspace has downloaded it.
MANIFEST = '[package]\nname = "own"\nedition = "2024"\n[dependencies]\nlibc = "0.2"\n'
# The workspace's profile, as far as it applies to all dependencies.
PROFILE = '[profile.dev]\ndebug = "line-tables-only"\n[profile.dev.package]\n"*".debug = false\n'
BUILD_SETTING = r"CARGO_PROFILE_\w+|CARGO_INCREMENTAL"


def run_ci(checkout: Path, cache: Path, **settings: str) -> set[str]:
    """Builds a new checkout as .ci/run does, and returns the crates that were compiled."""
    (checkout / "src").mkdir(parents=True)
    (checkout / "Cargo.toml").write_text(MANIFEST + PROFILE)
    (checkout / "src/lib.rs").write_text("pub use libc::c_int;")
    shutil.copy(ROOT / "rust-toolchain.toml", checkout)
    inherited = {name: value for name, value in os.environ.items() if not re.fullmatch(BUILD_SETTING, name)}
    environment = (
        inherited | settings | {"CARGO_TARGET_DIR": str(checkout / "target"), "HELIXFLOW_CI_CACHE": str(cache)}
    )

    def run(*command: str) -> str:
        return subprocess.check_output(command, cwd=checkout, env=environment, text=True)

    run(sys.executable, dependency_cache.__file__, "restore")
    messages = [json.loads(line) for line in run(*BUILD, "--message-format=json").splitlines()]
    run(sys.executable, dependency_cache.__file__, "save", *BUILD)
    return {message["target"]["name"] for message in messages if message.get("fresh") is False}


def test_dependencies_are_built_once_unless_the_cache_is_damaged_or_unusable(tmp_path: Path) -> None:
    cache, everything = tmp_path / "cache", {"build-script-build", "libc", "own"}
    assert run_ci(tmp_path / "first", cache) == everything
    assert run_ci(tmp_path / "second", cache) == {"own"}

    (archive,) = cache.iterdir()
    with archive.open("r+b") as file:
        file.seek(archive.stat().st_size // 2)
        file.write(b"damage" * 1000)
    assert run_ci(tmp_path / "third", cache) == everything
    assert run_ci(tmp_path / "fourth", cache) == {"own"}
    assert run_ci(tmp_path / "fifth", archive / "no-folder") == everything


def test_ci_reuses_the_dependencies_of_a_developers_build(tmp_path: Path) -> None:
    settings = dict(re.findall(rf"({BUILD_SETTING})=(\w+)", (ROOT / ".ci/run").read_text()))
    assert settings
    assert "libc" in run_ci(tmp_path / "developer", tmp_path / "cache")
    assert run_ci(tmp_path / "ci", tmp_path / "cache", **settings) == {"own"}
