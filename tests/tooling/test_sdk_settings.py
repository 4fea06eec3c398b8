"""The settings in tests/sdk cover each schema for which OpenAPI Generator writes code that does not compile.

`make verify-sdk` compiles the clients, which takes too long for `make test` and needs Go and Java.
"""

import json
import re
from collections import Counter
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).resolve().parents[2]
SCHEMAS = json.loads((ROOT / "docs/openapi.json").read_text())["components"]["schemas"]
# The types that the TypeScript client exports beside those of the schemas.
TYPESCRIPT_RUNTIME = re.compile(
    r"(Response|Fetch|Required)Error|(Request|Response|Error)Context|\w*ApiResponse|Configuration|Middleware|Json"
)


def setting(language: str, name: str) -> dict[str, str]:
    return dict(yaml.safe_load((ROOT / f"tests/sdk/{language}.yaml").read_text()).get(name, {}))


def is_list_or_map(schema: dict[str, Any]) -> bool:
    return schema.get("type") in ("array", "object") and "properties" not in schema


def test_java_has_no_class_for_a_union_with_a_list_or_a_map() -> None:
    unions = {name for name, schema in SCHEMAS.items() if any(map(is_list_or_map, schema.get("oneOf", [])))}
    assert unions == set(setting("java", "schemaMappings")), "map each to Object in tests/sdk/java.yaml"


def test_go_has_a_constant_of_its_own_for_each_value_of_an_enum() -> None:
    names = setting("go", "enumNameMappings")
    constants = Counter(names.get(one, one.upper()) for schema in SCHEMAS.values() for one in schema.get("enum", []))
    repeated = [name for name, count in constants.items() if count > 1]
    assert not repeated, "rename the newer value with enumNameMappings in tests/sdk/go.yaml"


def test_typescript_has_no_type_with_a_name_of_its_runtime() -> None:
    names = setting("typescript", "modelNameMappings")
    taken = [name for name in SCHEMAS if TYPESCRIPT_RUNTIME.fullmatch(names.get(name, name))]
    assert not taken, "rename these with modelNameMappings in tests/sdk/typescript.yaml"
