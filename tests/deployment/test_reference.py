"""The generated reference pages are current, and describe the keys of the example configurations."""

import re
import runpy
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


def test_the_reference_pages_are_current() -> None:
    for path, text in runpy.run_path(str(ROOT / "tests/scripts/reference.py"))["pages"]().items():
        assert path.read_text() == text, f"{path.name} is out of date: run make reference"


@pytest.mark.parametrize("role", ["coordinator", "node"])
def test_every_key_of_the_example_is_in_the_reference(role: str) -> None:
    section = (ROOT / "docs/reference/configuration.md").read_text().split(f"## {role.title()}\n")[1].split("\n## ")[0]
    known = {key.split(".")[-1] for key in re.findall(r"^\| `(\S+)`", section, re.MULTILINE)}
    used = re.findall(r"^(?:# )?([a-z_]+) = ", (ROOT / f"cluster-configs/{role}.toml").read_text(), re.MULTILINE)
    assert len(used) > 10
    assert set(used) <= known
