"""Compares our recipes with those in vLLM's source archive, and lists the families, parsers and flags that we lack.

Only the models with tool calls of the last three months before vLLM's newest recipe count. The exit code is 1 if one
of them lacks something for which ACCEPTED has no reason. Usage: compare_recipes.py SOURCE_ARCHIVE
"""

import datetime
import itertools
import re
import sys
import tarfile
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

CONFIGS = Path(__file__).resolve().parents[2] / "cluster-configs"
PERIOD = datetime.timedelta(days=92)

# vLLM's parsers for the formats that a node parses itself, so that their families need no recipe.
PARSED_BY_NODES = {"glm45", "glm47", "hermes", "qwen3_coder", "qwen3_xml"}
# The flags whose job HelixFlow does, or that only size a replica for the machine on which a recipe was written.
NOT_REQUIRED = {
    "--async-scheduling",
    "--data-parallel-backend",
    "--distributed-executor-backend",
    "--dtype",
    "--enable-chunked-prefill",
    "--enable-prefix-caching",
    "--generation-config",
    "--limit-mm-per-prompt",
    "--max-model-len",
    "--max-num-batched-tokens",
    "--max-num-seqs",
    "--override-generation-config",
    "--trust-remote-code",
}
# The beginnings of the names of models whose gaps are known, each with the reason.
ACCEPTED = {
    "IFM/Jais-3": "vLLM's sources do not name its model_type",
    "ricursiveAI/Ripple": "vLLM's sources do not name its model_type",
    "inclusionAI/Ling-3.1": "its CUDA graph mode is vLLM's default",
    "mistralai/Mistral-Large-4": "vLLM's recipe loads Mistral's own format, which nodes do not read",
    "tencent/Hy4": "the backend is written for one kind of GPU, and vLLM chooses one itself",
}


@dataclass(frozen=True)
class TheirRecipe:
    model: str
    added: datetime.date
    tool_parser: str | None
    reasoning_parser: str | None
    flags: list[str]


@dataclass(frozen=True)
class OurRecipe:
    tool_parsers: set[str]
    reasoning_parsers: set[str]
    flags: set[str]


def value_of(flag: str, feature: dict[str, Any] | None) -> str | None:
    arguments: list[str] = (feature or {}).get("args") or []
    return next((value for name, value in itertools.pairwise(arguments) if name == flag), None)


def their_recipes(archive: Path) -> Iterator[TheirRecipe]:
    with tarfile.open(archive) as files:
        for member in files:
            file = files.extractfile(member) if re.search(r"/recipes/models/.*\.yaml$", member.name) else None
            if file is None:
                continue

            recipe = yaml.safe_load(file)
            features = recipe.get("features") or {}
            added = recipe["meta"].get("date_added") or recipe["meta"]["date_updated"]
            yield TheirRecipe(
                model=recipe["model"]["model_id"],
                added=datetime.date.fromisoformat(str(added)),
                tool_parser=value_of("--tool-call-parser", features.get("tool_calling")),
                reasoning_parser=value_of("--reasoning-parser", features.get("reasoning")),
                flags=[word for word in recipe["model"].get("base_args") or [] if str(word).startswith("--")],
            )


def our_recipes() -> Iterator[OurRecipe]:
    for file in sorted((CONFIGS / "recipes").glob("*.toml")):
        sections = tomllib.loads(file.read_text()).get("settings", [])
        required = [word for section in sections for word in section.get("arguments", [])]
        tuning = [word for section in sections for word in section.get("tuning", {}).values()]

        yield OurRecipe(
            tool_parsers={section.get("tool_call_parser", "") for section in sections},
            reasoning_parsers={section.get("reasoning_parser", "") for section in sections},
            flags={word.split("=")[0] for word in required + tuning},
        )


def gaps(theirs: TheirRecipe, ours: list[OurRecipe]) -> list[str]:
    """vLLM's recipes do not name a model_type, so a family is known by its tool call parser."""
    family = [recipe for recipe in ours if theirs.tool_parser in recipe.tool_parsers]
    found = []

    if theirs.tool_parser not in PARSED_BY_NODES:
        if not family:
            found.append(f"no recipe has the tool call parser {theirs.tool_parser}")
        elif theirs.reasoning_parser and all(theirs.reasoning_parser not in own.reasoning_parsers for own in family):
            found.append(f"no recipe has the reasoning parser {theirs.reasoning_parser}")

    known_flags = NOT_REQUIRED.union(*(recipe.flags for recipe in family))
    lacking = [flag for flag in theirs.flags if flag not in known_flags]
    if lacking:
        found.append(f"no recipe has {' '.join(lacking)}")

    return found


def main() -> None:
    archive = Path(sys.argv[1])
    theirs = sorted(their_recipes(archive), key=lambda recipe: (recipe.added, recipe.model))
    recent = [recipe for recipe in theirs if recipe.tool_parser and recipe.added > theirs[-1].added - PERIOD]
    ours = list(our_recipes())

    unexplained = 0
    for recipe in recent:
        found = "; ".join(gaps(recipe, ours))
        reason = next((reason for name, reason in ACCEPTED.items() if recipe.model.startswith(name)), None)

        if found and reason is None:
            unexplained += 1
            print(f"LACKING  {recipe.model}: {found}")
        elif found:
            print(f"accepted {recipe.model}: {found}, because {reason}")

    print(f"{len(recent)} recent models in {archive.name} call tools, and {unexplained} of them lack something")
    sys.exit(1 if unexplained else 0)


if __name__ == "__main__":
    main()
