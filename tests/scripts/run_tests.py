"""Runs the Rust tests with cargo-nextest and those of deployments and tooling with pytest, side by side.

Usage: run_tests.py test|rust|deployment [ARGUMENT…], through `make test`. The arguments go to the runner.
A test whose program could not be installed is skipped and listed. With CI=true it fails instead.
"""

import os
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

ROOT = Path(__file__).resolve().parents[2]
TOOLS = ROOT / "target/tools"
NEXTEST_REPORT = ROOT / "target/nextest" / os.environ.get("NEXTEST_PROFILE", "default") / "junit.xml"
PYTEST_REPORT = ROOT / "target/pytest.xml"
PYTEST_LOG = ROOT / "target/pytest.log"
FROM_CONDA = "put {0} or micromamba on the PATH, then run make test-tools"
FROM_DEBIAN = "apt-get install {0}, then run make test-tools"


@dataclass(frozen=True)
class Program:
    """A program that some Rust tests need."""

    path: str
    remedy: str
    # Parts of their names.
    tests: list[str]


ERASURE = "a_tenant_is_exported_and_erased::"
PROXY = "a_proxy_passes_everything_on"
PROGRAMS = [
    Program("bin/consul", FROM_CONDA.format("consul"), ["through_the_real_agent"]),
    Program("bin/grpcurl", FROM_CONDA.format("grpcurl"), ["the_grpc_guide_works_as_written::"]),
    Program("bin/ip", FROM_DEBIAN.format("iproute2"), ["only_peers_reach_an_engine::"]),
    Program("bin/nft", FROM_DEBIAN.format("nftables"), ["only_peers_reach_an_engine::"]),
    Program(
        "bin/postgres",
        FROM_DEBIAN.format("postgresql"),
        [ERASURE, "databases_agree_on_records::", "records_survive_lost_databases::", "each_policy_fails"],
    ),
    Program("bin/postgres-18", "put micromamba on the PATH, then run make test-tools", ["on_postgres_18"]),
    Program("bin/pgbouncer", FROM_DEBIAN.format("pgbouncer"), ["through_pgbouncer", "without_a_superuser"]),
    Program("bin/rclone", FROM_CONDA.format("rclone"), [ERASURE, "checkpoints_are_kept_in_an_object_store::"]),
    Program(
        "bin/redis-server",
        FROM_DEBIAN.format("redis-server"),
        [ERASURE, "with_sentinels", "a_redis_cluster", "redis_accepts_a_client_certificate::"],
    ),
    Program("bin/systemd-analyze", FROM_DEBIAN.format("systemd"), ["the_units_are_sound"]),
    Program("granite-is-reachable", "let HF_ENDPOINT reach Hugging Face", ["a_real_model_calls_tools::"]),
    Program("litellm/installed", "run make litellm", [PROXY]),
    Program("node/installed", "install Node.js 20 or later, then run make test-tools", ["the_client_for_node", PROXY]),
]


def nextest(command: str, *arguments: str) -> list[str]:
    selection = os.environ.get("TEST_SELECTION", "--workspace --tests").split()
    return ["cargo", "nextest", command, *selection, "--locked", *arguments]


def run_rust(arguments: list[str]) -> tuple[int, dict[str, str]]:
    """Returns the exit code, and the reason for each skipped test."""
    is_ci = os.environ.get("CI") == "true"
    missing = [program for program in PROGRAMS if not is_ci and not (TOOLS / program.path).exists()]
    skipped = {}
    for program in missing:
        listing = nextest("list", "--cargo-quiet", "--message-format=oneline", *program.tests)
        for name in subprocess.check_output(listing, text=True).splitlines():
            skipped[name] = f"{program.path} is missing: {program.remedy}"
    skips = [word for program in missing for part in program.tests for word in ("--skip", part)]
    separator = [] if "--" in arguments else ["--"]
    environment = os.environ | {"HELIXFLOW_TEST_NVML_STUB": str(ROOT / "target/debug/libhelixflow_nvml_stub.so")}
    if not sys.stderr.isatty():
        # A log has no progress bar, so it gets a numbered line for each test, and the failures again at its end.
        environment = {"NEXTEST_STATUS_LEVEL": "pass", "NEXTEST_FAILURE_OUTPUT": "immediate-final"} | environment
    return subprocess.call(nextest("run", *arguments, *separator, *skips), env=environment), skipped


def start_deployment(arguments: list[str]) -> subprocess.Popen[bytes]:
    command = [f"{TOOLS}/deployment/bin/pytest", "-p", "no:cacheprovider", "--tb=short", f"--junit-xml={PYTEST_REPORT}"]
    folders = [
        "-o",
        "pythonpath=tests/deployment tests/scripts",
        f"--rootdir={ROOT}",
        "tests/tooling",
        "tests/contract",
        "tests/deployment",
    ]
    with PYTEST_LOG.open("wb") as log:
        return subprocess.Popen([*command, *folders, *arguments], cwd=ROOT, stdout=log, stderr=subprocess.STDOUT)


def read_report(report: Path) -> tuple[Counter[str], dict[str, str]]:
    """Returns the numbers of passed and failed tests in a JUnit report, and the reason for each skipped one."""
    counts: Counter[str] = Counter()
    skipped = {}
    for case in ElementTree.parse(report).iter("testcase") if report.is_file() else []:
        if (skip := case.find("skipped")) is not None:
            skipped[f"{case.get('classname')} {case.get('name')}"] = skip.get("message", "")
        else:
            counts["failed" if any(part.tag in ("failure", "error") for part in case) else "passed"] += 1
    return counts, skipped


def main(suite: str, arguments: list[str]) -> int:
    if suite == "test" and arguments:
        sys.exit("ARGS needs one suite: use make test-rust or make test-deployment")
    # Without cached bytecode, each test that imports a large package would compile it again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ["PYTHONPYCACHEPREFIX"] = str(ROOT / "target/pycache")
    for report in (NEXTEST_REPORT, PYTEST_REPORT):
        report.unlink(missing_ok=True)
    deployment = start_deployment(arguments) if suite != "rust" else None
    try:
        status, skipped = run_rust(arguments) if suite != "deployment" else (0, {})
        if deployment:
            print(f"Waiting for the tests of deployments; their output is in {PYTEST_LOG}", flush=True)
            status = deployment.wait() or status
            print(PYTEST_LOG.read_text(errors="replace"))
    finally:
        if deployment:
            deployment.terminate()
    rust_counts, _ = read_report(NEXTEST_REPORT)
    deployment_counts, skipped_deployments = read_report(PYTEST_REPORT)
    counts, skipped = rust_counts + deployment_counts, skipped | skipped_deployments
    for name, reason in sorted(skipped.items()):
        print(f"SKIPPED {name}: {reason}")
    print(f"{counts['passed']} passed, {counts['failed']} failed, {len(skipped)} skipped")
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2:]))
