"""The trial of `make verify-card` notices what it is meant to find, and a failed step does not stop the others."""

import json
import statistics
import subprocess
import sys
import time
import zipfile
from pathlib import Path

import pytest

from agent_engine import BLOCK
from card import agents, heat, speed, steps
from card.client import Endpoint, Json, Stream
from card.machine import GIB, StubGpu, sizes_on_gpu
from card.report import Report, Result, TrialError
from card.steps import Step
from card.trial import SCRIPTS, Inputs, Trial

MINUTE = 60


@pytest.fixture
def trial(tmp_path: Path) -> Trial:
    """A trial whose steps start no cluster."""
    inputs = Inputs(Path("helixflow"), "", tmp_path, conversations=[], gguf=None, llama_server=None)
    return Trial(inputs, StubGpu(Path("stub.so"), tmp_path), tmp_path, Report(has_gpu=False))


def run(trial: Trial, planned: list[Step], seconds: float = 20 * MINUTE) -> dict[str, str]:
    """Returns the result of each step's last row, as the archive has it."""
    archive = trial.folder / "report.zip"
    steps.run_steps(trial, planned, seconds, archive)

    with zipfile.ZipFile(archive) as report:
        return {row["step"]: row["result"] for row in json.loads(report.read("report.json"))["rows"]}


def passes(trial: Trial) -> None:
    trial.report.check("it runs", True, "")


def test_a_step_that_raises_does_not_stop_the_others(trial: Trial) -> None:
    def raises(_: Trial) -> None:
        raise KeyError("a field")

    results = run(trial, [Step("first", raises), Step("second", passes)])

    assert results == {"first": "FAILED", "second": "passed", "end": "passed"}
    assert trial.report.has_failed()


def test_a_step_that_hangs_is_ended(trial: Trial) -> None:
    results = run(trial, [Step("first", lambda _: time.sleep(10 * MINUTE), limit_seconds=1), Step("second", passes)])

    assert results == {"first": "FAILED", "second": "passed", "end": "passed"}


def test_a_step_without_time_fails(trial: Trial) -> None:
    assert run(trial, [Step("late", passes)], seconds=0)["late"] == "FAILED"


def test_a_changed_setting_fails_the_trial(trial: Trial) -> None:
    (trial.folder / "nvml.log").write_text("nvmlDeviceSetPowerManagementLimit GPU-0 700000\n")

    assert run(trial, []) == {"end": "FAILED"}


def test_a_check_for_a_gpu_is_skipped_without_one() -> None:
    report = Report(has_gpu=False)
    report.check_on_gpu("freed memory", True, "0 GiB")

    assert report.rows[0].result == Result.SKIPPED
    assert report.rows[0].detail.startswith("needs a GPU")


def test_a_missed_goal_does_not_fail_the_trial() -> None:
    report = Report(has_gpu=True)
    report.goal("speed", False, "too slow")

    assert report.rows[0].result == Result.MISSED
    assert not report.has_failed()


def recorded_step(clock: int, **assessment: object) -> Json:
    reading = {"core": {"live": 60_000}, "margin": "unsupported", "core_clock": {"live": clock}}
    attempt = {"started": 1000, "now": {"secs": 2, "nanos": 0}, "reading": reading}

    return {"input": attempt, "assessment": {"band": "cool", "scheduling": "full"} | assessment}


def test_only_a_limit_below_the_measured_clock_is_a_loss() -> None:
    recorded = [recorded_step(2000), recorded_step(1000, withheld_clock=1500), recorded_step(2000, withheld_clock=1500)]

    assert heat.clock_loss([heat.parse_step(step) for step in recorded]) == pytest.approx(0.1)


@pytest.mark.parametrize(
    ("assessment", "alarms"),
    [
        ({"band": "warm"}, []),
        ({"band": "hot"}, ["hot"]),
        ({"scheduling": "drain"}, ["drain"]),
        ({"finding": {"cause": {"kind": "slow-clock"}}}, ["slow-clock"]),
    ],
)
def test_a_state_that_costs_requests_is_an_alarm(assessment: Json, alarms: list[str]) -> None:
    assert heat.parse_step(recorded_step(1980, **assessment)).alarms == alarms


@pytest.mark.parametrize(
    ("outcomes", "result"),
    [
        (["Passed", "Inconclusive"], Result.PASSED),
        (["Passed", "Failed(Repetition)"], Result.FAILED),
        (["Inconclusive"], Result.FAILED),
    ],
)
def test_the_quick_checks_need_a_pass_without_a_failure(trial: Trial, outcomes: list[str], result: Result) -> None:
    trial.log_under_load = "".join(f"DEBUG a check has ended check=chat outcome={name}\n" for name in outcomes)
    speed.quick_checks(trial)

    assert trial.report.rows[0].result == result


def test_a_user_who_still_waits_counts_with_the_time_so_far() -> None:
    endpoint = Endpoint(0, "model")
    during_warm_up = Stream(endpoint, {}, sent=1, arrivals=[2], ended=3)
    answered = Stream(endpoint, {}, sent=10, arrivals=[11], ended=12)
    starved = Stream(endpoint, {}, sent=5)

    outcome = agents.summarize([during_warm_up, answered, starved], begin=10, end=50)

    assert outcome.answers == 1
    assert outcome.waits == [1, 45]


def test_generated_prompts_are_as_long_as_recorded_ones() -> None:
    requests = [request for conversation in agents.generate_conversations() for request in conversation]

    mean = statistics.mean((request.kept + request.new) * BLOCK for request in requests)
    assert mean == pytest.approx(91_700, rel=0.1)


def test_a_smaller_gpu_gets_a_narrower_model() -> None:
    assert [sizes_on_gpu(gib * GIB).width for gib in (140, 79, 44, 22)] == [8, 8, 4, 2]

    with pytest.raises(TrialError, match="16 GB or more"):
        sizes_on_gpu(8 * GIB)


def test_root_is_refused_on_a_real_gpu() -> None:
    as_root = "import os, runpy; os.geteuid = lambda: 0; runpy.run_module('card', run_name='__main__')"
    command = [sys.executable, "-B", "-c", as_root, "--binary", sys.executable]

    done = subprocess.run(command, cwd=SCRIPTS, capture_output=True, text=True, check=False)

    assert done.returncode == 2
    assert "run this as an ordinary user" in done.stderr
