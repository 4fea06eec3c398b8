"""The steps in their order, and the loop that runs each within its time limit."""

import signal
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from card import built_in, faults, heat, serving, speed
from card.report import Result, TrialError
from card.trial import Trial

# The time that is kept for stopping the cluster.
CLEANUP_SECONDS = 60


@dataclass(frozen=True)
class Step:
    name: str
    run: Callable[[Trial], None]
    # The limit leaves time for the starts that the step needs when it runs alone.
    limit_seconds: int = 480


# The order needs the fewest starts of vLLM. `heat` comes early, since a node keeps its readings for ten minutes.
STEPS = [
    Step("model", serving.make_model),
    Step("check", serving.check_machine),
    Step("add", serving.add_model),
    Step("heat", heat.prefill),
    Step("model-test", serving.run_model_test),
    Step("overhead", speed.overhead),
    Step("power-budget", heat.power_budget),
    Step("killed-node", faults.kill_node),
    Step("agents", speed.agents),
    Step("sleep", faults.sleep),
    Step("rollout", faults.roll_out),
    Step("host-tier", speed.host_tier),
    Step("quick-checks", speed.quick_checks),
    Step("killed-engine", faults.kill_engine),
    Step("stop", faults.stop),
    Step("built-in-tokens", built_in.same_tokens, limit_seconds=180),
    Step("built-in-speed", built_in.speed, limit_seconds=240),
]


@contextmanager
def time_limit(seconds: float) -> Iterator[None]:
    def interrupt(*_: object) -> None:
        raise TrialError(f"it has not ended within {seconds:.0f} s")

    earlier_handler = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, seconds)

    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, earlier_handler)


def run_step(trial: Trial, step: Step, seconds_left: float) -> None:
    """Reports a failure instead of raising it, so that the other steps still run."""
    print(step.name, flush=True)
    trial.report.step = step.name
    began = time.monotonic()

    try:
        if seconds_left <= 0:
            raise TrialError("no time is left: run this step alone, or raise --minutes")

        with time_limit(min(step.limit_seconds, seconds_left)):
            step.run(trial)
    except TrialError as error:
        trial.report.add("the step ends", Result.FAILED, str(error))
    except Exception:
        trial.report.add("the step ends", Result.FAILED, traceback.format_exc(limit=-3))

    trial.report.seconds[step.name] = round(time.monotonic() - began)


def clean_up(trial: Trial) -> None:
    trial.stop_cluster()

    changes = trial.gpu.changes()
    trial.report.check("no setting of the GPU has changed", not changes, "; ".join(changes) or "none")


def run_steps(trial: Trial, steps: list[Step], seconds: float, archive: Path) -> None:
    deadline = time.monotonic() + seconds - CLEANUP_SECONDS

    try:
        for step in steps:
            run_step(trial, step, deadline - time.monotonic())
            trial.report.write(archive, trial.cluster.logs())
    finally:
        run_step(trial, Step("end", clean_up), CLEANUP_SECONDS)
        trial.report.write(archive, trial.cluster.logs())
