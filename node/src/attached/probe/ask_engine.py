"""Prints the version, the flags, the architectures and the parsers of an engine, as one line of JSON after a marker.

The node runs this with the engine's own Python. With `gpu`, it also computes on the first visible GPU.
Usage: vllm|sglang [gpu]
"""

import argparse
import importlib
import json
import re
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

MARKER = "HELIXFLOW_ENGINE_FACTS "


def removed_flags_of(parser: argparse.ArgumentParser) -> list[str]:
    """SGLang keeps a removed flag in its parser, with an action that only reports an error."""
    return [flag for flag, action in parser._option_string_actions.items() if getattr(action, "error_message", None)]


def flags_of(parser: argparse.ArgumentParser) -> dict[str, list[str]]:
    """Returns each flag with its values, or with none if it takes any."""
    removed = removed_flags_of(parser)
    return {
        flag: [str(choice) for choice in action.choices or ()]
        for flag, action in parser._option_string_actions.items()
        if flag.startswith("--") and flag not in removed
    }


def vllm_parser() -> Any:
    """Returns the parser of `vllm serve`. Its defaults need a platform, which a container without GPUs lacks."""
    platforms: Any = importlib.import_module("vllm.platforms")
    if platforms.current_platform.is_unspecified():
        platforms.current_platform = importlib.import_module("vllm.platforms.cpu").CpuPlatform()
    from vllm.entrypoints.cli.serve import cmd_init
    from vllm.utils.argparse_utils import FlexibleArgumentParser

    return cmd_init()[0].subparser_init(FlexibleArgumentParser().add_subparsers())


def ask_vllm() -> dict[str, Any]:
    # Building the parser loads the plugins, which may add architectures and parsers.
    flags = flags_of(vllm_parser())
    from vllm.model_executor.models.registry import ModelRegistry
    from vllm.reasoning import ReasoningParserManager
    from vllm.tool_parsers import ToolParserManager
    from vllm.transformers_utils import config

    flags["--tool-call-parser"] = ToolParserManager.list_registered()
    flags["--reasoning-parser"] = ReasoningParserManager.list_registered()
    return {"flags": flags, **models(ModelRegistry.get_supported_archs(), config._CONFIG_REGISTRY)}


def ask_sglang() -> dict[str, Any]:
    from sglang.srt import server_args

    parser = argparse.ArgumentParser()
    server_args.ServerArgs.add_cli_args(parser)
    # `sglang serve` takes this flag itself.
    flags = {"--model-type": [], **flags_of(parser)}
    folder = Path(str(importlib.import_module("sglang").__file__)).with_name("srt")

    # SGLang's registry omits each model whose kernels cannot be imported without a GPU, so its sources are searched.
    def find(pattern: str, *folders: str) -> set[str]:
        files = [file for name in folders for file in (folder / name).rglob("*.py")]
        return {name for file in files for name in re.findall(pattern, file.read_text(errors="replace"), re.MULTILINE)}

    types = find(r'model_type\b[^=\n]*= *"([\w.-]+)"', "configs", "models", "utils")
    return {"flags": flags, "removed_flags": removed_flags_of(parser), **models(find(r"^class (\w+)", "models"), types)}


def models(architectures: Iterable[str], own_types: Iterable[str]) -> dict[str, list[str]]:
    from transformers.models.auto.configuration_auto import CONFIG_MAPPING_NAMES
    from transformers.models.auto.modeling_auto import MODEL_MAPPING_NAMES

    return {
        "architectures": sorted(architectures),
        "config_types": sorted({*own_types, *CONFIG_MAPPING_NAMES}),
        "transformers_types": sorted(MODEL_MAPPING_NAMES),
    }


def gpu_error() -> str:
    """Runs a kernel, which fails if the driver is too old, or the build has no code for this GPU."""
    import torch

    try:
        (torch.ones(8, device="cuda") * 2).sum().item()
    except Exception as error:
        return (str(error).strip() or type(error).__name__).splitlines()[0]
    return ""


def main() -> None:
    # With `-c`, a folder in the working directory would hide the package.
    sys.path[:] = [folder for folder in sys.path if folder]
    name = sys.argv[1]
    facts = ask_vllm() if name == "vllm" else ask_sglang()
    package = importlib.import_module(name)
    folder = Path(str(package.__file__)).parent
    facts |= {"version": package.__version__, "paths": [str(folder), str(folder.parent)]}
    if sys.argv[2:]:
        facts["gpu_error"] = gpu_error()
    print(f"\n{MARKER}{json.dumps(facts)}", flush=True)


if __name__ == "__main__":
    main()
