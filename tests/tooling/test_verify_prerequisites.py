"""A verification works in a fresh checkout, without the files that `make test` or another verification installs."""

import subprocess
from pathlib import Path

from verify_all import verifications

ROOT = Path(__file__).resolve().parents[2]
# Parts of the commands that build the binary, fetch the model, and install Python and `kill`.
PREPARATIONS = ["cargo build --workspace", " model fetch ", "tests/scripts/requirements.txt", "procps kill"]


def commands_in_a_fresh_checkout(name: str, target: Path) -> str:
    command = ["make", "--dry-run", f"CARGO_TARGET_DIR={target}", "FROM=older", name]
    return subprocess.check_output(command, cwd=ROOT, text=True)


def test_a_verification_installs_what_the_product_tests_need(tmp_path: Path) -> None:
    commands = {name: commands_in_a_fresh_checkout(name, tmp_path) for name in verifications(ROOT)}
    before = {name: text.partition("--test product")[0] for name, text in commands.items() if "--test product" in text}
    assert "verify-containers" in before
    unprepared = [name for name, text in before.items() if not all(part in text for part in PREPARATIONS)]
    assert not unprepared, "add product-tools to the prerequisites of these in tests/make/verify.mk"
