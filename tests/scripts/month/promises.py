"""The costs that the manual promises for each event, and their comparison with what has happened."""

import re
from dataclasses import dataclass, replace
from pathlib import Path

RUNBOOKS = Path(__file__).resolve().parents[3] / "docs/operate/runbooks.md"
ROW = re.compile(r"^\| \[(.+?)\]\(#.+?\) \| (\d+) \| (\d+).*? \|(.*?)\|(.*?)\|$", re.MULTILINE)
RUNBOOK = re.compile(r"^### (.+?)\n(.*?)(?=^##+ |\Z)", re.MULTILINE | re.DOTALL)
PROBLEM_NAME = re.compile(r"`(\w+)`")


@dataclass(frozen=True)
class Promise:
    engine_starts: int
    failed_requests: int
    # The problems that the chat is always told of, and those that depend on timing.
    always_notified: frozenset[str]
    sometimes_notified: frozenset[str]
    # Those of them that the runbook shows as critical.
    critical: frozenset[str]
    # The commands that the event's runbook shows, with `N` in place of each machine's number.
    commands: frozenset[str]

    def after_earlier_events(self, still_open: set[str], late: set[str]) -> "Promise":
        """Returns the promise for a day on which the chat already shows some problems, and others may come late."""
        return replace(
            self,
            always_notified=self.always_notified - still_open,
            sometimes_notified=self.sometimes_notified | (self.always_notified & still_open) | late,
        )


@dataclass(frozen=True)
class Costs:
    engine_starts: int
    requests: int
    # The requests that succeeded after a retry, those that did not, and those with a complete but wrong answer.
    retried: int
    failed: int
    wrong: int
    longest_wait: float
    notified: frozenset[str]
    critical: frozenset[str]
    commands: tuple[str, ...]


def for_any_machine(command: str) -> str:
    return re.sub(r"\b(gpu|node)-\d\b", r"\1-N", command)


def runbooks(manual: str) -> dict[str, str]:
    """Returns the text of each runbook, by its title."""
    return dict(RUNBOOK.findall(manual))


def anchor_of(title: str) -> str:
    return title.lower().replace(" ", "-")


def commands_of(runbook: str) -> frozenset[str]:
    return frozenset(for_any_machine(line[2:]) for line in runbook.splitlines() if line.startswith("$ "))


def read_promises(manual: str) -> dict[str, Promise]:
    """Returns the rows of the runbooks' first table, by the event's title."""
    return {
        title: Promise(
            engine_starts=int(starts),
            failed_requests=int(failed),
            always_notified=frozenset(PROBLEM_NAME.findall(always)),
            sometimes_notified=frozenset(PROBLEM_NAME.findall(sometimes)),
            critical=frozenset(re.findall(r"^CRITICAL: (\w+)", runbooks(manual)[title], re.MULTILINE)),
            commands=commands_of(runbooks(manual)[title]),
        )
        for title, starts, failed, always, sometimes in ROW.findall(manual)
    }


def broken_promises(promise: Promise, costs: Costs, spoils_answers: bool) -> list[str]:
    broken = []

    if costs.engine_starts != promise.engine_starts:
        broken.append(f"{costs.engine_starts} engines started instead of {promise.engine_starts}")
    if costs.failed != promise.failed_requests:
        broken.append(f"{costs.failed} requests failed instead of {promise.failed_requests}")
    if costs.wrong and not spoils_answers:
        broken.append(f"{costs.wrong} answers were wrong")

    for name in sorted(promise.always_notified - costs.notified):
        broken.append(f"{name} was not notified")
    for name in sorted(costs.notified - promise.always_notified - promise.sometimes_notified):
        broken.append(f"{name} was a false alarm")
    for name in sorted(costs.critical - promise.critical):
        broken.append(f"{name} was called critical")

    for command in costs.commands:
        if for_any_machine(command) not in promise.commands:
            broken.append(f"the runbook lacks `{command}`")

    return broken
