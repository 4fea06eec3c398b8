"""The month of `make verify-month` finds a runbook for each event, and notices each way of breaking its promise."""

from dataclasses import replace
from typing import Any

import pytest

from month.events import EVENTS
from month.promises import RUNBOOKS, Costs, broken_promises, read_promises, runbooks

MANUAL = RUNBOOKS.read_text(encoding="utf-8")
PROMISES = read_promises(MANUAL)
KEPT = Costs(
    engine_starts=1,
    requests=100,
    retried=3,
    failed=0,
    wrong=0,
    longest_wait=2.0,
    notified=frozenset({"GpuFailed"}),
    critical=frozenset(),
    commands=("helixflow node drain --force node-3",),
)


def test_the_runbooks_promise_a_cost_for_each_event() -> None:
    assert list(PROMISES) == [event.title for event in EVENTS]


def test_a_runbook_quotes_each_notification_that_it_promises() -> None:
    for title, promise in PROMISES.items():
        for name in promise.always_notified:
            assert f": {name} for " in runbooks(MANUAL)[title], title


def test_the_promised_costs_pass() -> None:
    assert broken_promises(PROMISES["A GPU fails"], KEPT, spoils_answers=False) == []


@pytest.mark.parametrize(
    ("change", "finding"),
    [
        ({"engine_starts": 2}, "2 engines started instead of 1"),
        ({"failed": 1}, "1 requests failed instead of 0"),
        ({"wrong": 4}, "4 answers were wrong"),
        ({"notified": frozenset()}, "GpuFailed was not notified"),
        ({"notified": frozenset({"GpuFailed", "NoQuorum"})}, "NoQuorum was a false alarm"),
        ({"critical": frozenset({"GpuFailed"})}, "GpuFailed was called critical"),
        ({"commands": ("helixflow node remove node-3",)}, "the runbook lacks `helixflow node remove node-3`"),
    ],
)
def test_a_broken_promise_is_named(change: dict[str, Any], finding: str) -> None:
    assert broken_promises(PROMISES["A GPU fails"], replace(KEPT, **change), spoils_answers=False) == [finding]


def test_earlier_events_excuse_only_their_own_problems() -> None:
    promise = PROMISES["A GPU fails"].after_earlier_events({"GpuFailed", "NoQuorum"}, {"ModelNearCapacity"})

    def findings(*notified: str) -> list[str]:
        return broken_promises(promise, replace(KEPT, notified=frozenset(notified)), spoils_answers=False)

    assert findings() == []
    assert findings("GpuFailed", "ModelNearCapacity") == []
    assert findings("NoQuorum") == ["NoQuorum was a false alarm"]
