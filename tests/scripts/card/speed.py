"""The steps that compare one engine alone and behind HelixFlow. Alone, it gets the requests on its own port."""

import math
import re
import statistics
from collections import Counter, defaultdict

from card.agents import Outcome, Replay
from card.client import Endpoint, Json, Stream, ask, ask_together, duration, question, random_words, story
from card.machine import Workload
from card.trial import Trial, Variant

OURS = "HelixFlow"
ALONE = "vLLM alone"

# The goals.
MAX_THROUGHPUT_LOSS = 0.03
MAX_ADDED_SECONDS = 0.010
MIN_ANSWER_RATIO = 2.5

CHECK_OUTCOME = re.compile(r"a check has ended.* outcome=(\w+)")
SECRET_NUMBER = "7351"


def endpoints(trial: Trial) -> dict[str, Endpoint]:
    return {OURS: trial.api, ALONE: trial.cluster.engine().endpoint}


def bodies(workload: Workload, history: str) -> list[Json]:
    earlier_turn = [{"role": "user", "content": history}, {"role": "assistant", "content": "Go on."}] if history else []
    stories = [story(workload.prompt_tokens, workload.answer_tokens) for _ in range(workload.streams)]

    return [body | {"messages": earlier_turn + body["messages"]} for body in stories]


def take_turns(sides: dict[str, Endpoint], workload: Workload) -> dict[str, list[list[Stream]]]:
    """Returns the streams of each round for each side."""
    history = random_words(workload.history_tokens)

    # One request fills the caches with the history. Each side has its own, since HelixFlow salts its prompts.
    for endpoint in sides.values():
        ask(endpoint, bodies(workload, history)[0])

    rounds = defaultdict(list)
    for number in range(workload.rounds):
        for side in sorted(sides, reverse=number % 2 == 1):
            rounds[side].append(ask_together(sides[side], bodies(workload, history)))

    return rounds


def first_token_seconds(rounds: list[list[Stream]]) -> float:
    return statistics.median(stream.first_token_seconds for streams in rounds for stream in streams)


def tokens_per_second(rounds: list[list[Stream]], counts_prompts: bool) -> float:
    def tokens(stream: Stream) -> int:
        return stream.prompt_tokens if counts_prompts else stream.answer_tokens

    return statistics.median(sum(map(tokens, streams)) / duration(streams) for streams in rounds)


def overhead(trial: Trial) -> None:
    trial.serve(Variant.DEFAULT)

    for workload in trial.sizes.overhead:
        with trial.under_load():
            rounds = take_turns(endpoints(trial), workload)

        report_first_token(trial, workload, rounds)
        if not workload.history_tokens:
            report_throughput(trial, workload, rounds)


def report_first_token(trial: Trial, workload: Workload, rounds: dict[str, list[list[Stream]]]) -> None:
    ours = first_token_seconds(rounds[OURS])
    alone = first_token_seconds(rounds[ALONE])

    check = f"first token, {workload.name}"
    detail = f"{ours * 1000:.1f} ms, and {alone * 1000:.1f} ms alone ({(ours - alone) * 1000:+.1f} ms)"

    # With several streams, the figure is mostly the wait for the other prompts.
    if workload.streams == 1:
        trial.report.goal(check, ours - alone <= MAX_ADDED_SECONDS, detail)
    else:
        trial.report.figure(check, detail)


def report_throughput(trial: Trial, workload: Workload, rounds: dict[str, list[list[Stream]]]) -> None:
    counts_prompts = workload.prompt_tokens > 10 * workload.answer_tokens
    ours = tokens_per_second(rounds[OURS], counts_prompts)
    alone = tokens_per_second(rounds[ALONE], counts_prompts)

    check = f"{'prompt ' if counts_prompts else ''}tokens a second, {workload.name}"
    detail = f"{ours:,.1f}, and {alone:,.1f} alone ({ours / alone - 1:+.1%})"
    trial.report.goal(check, ours >= alone * (1 - MAX_THROUGHPUT_LOSS), detail)


def replay_agents(trial: Trial, endpoint: Endpoint) -> Outcome:
    # vLLM decides the exact size of its cache, so the users follow that.
    users = round(trial.sizes.users * trial.cluster.cache_tokens() / trial.sizes.cache_tokens)

    with trial.under_load():
        return Replay(endpoint, trial.inputs.conversations, trial.sizes, users).run()


def compare_agents(trial: Trial) -> dict[str, Outcome]:
    outcomes = {}

    for side, endpoint in endpoints(trial).items():
        outcome = replay_agents(trial, endpoint)
        outcomes[side] = outcome

        failures = f"; {len(outcome.errors)} requests failed: {outcome.errors[0]}" if outcome.errors else ""
        trial.report.check(f"agents, {side}", outcome.answers > 0 and not outcome.errors, f"{outcome}{failures}")

    return outcomes


def agents(trial: Trial) -> None:
    trial.serve(Variant.SMALL_CACHE)
    outcomes = compare_agents(trial)

    ratio = outcomes[OURS].answers / max(1, outcomes[ALONE].answers)
    detail = f"{ratio:.2f} times those of vLLM alone, with a cache of {trial.cluster.cache_tokens():,} tokens"
    trial.report.goal("answers beyond the cache", ratio >= MIN_ANSWER_RATIO, detail)


def host_tier(trial: Trial) -> None:
    trial.serve(Variant.HOST_TIER)

    check_evicted_prompt(trial)
    compare_agents(trial)


def check_evicted_prompt(trial: Trial) -> None:
    """A prompt that the GPU has evicted comes back from the host tier, and gives the same answer."""
    length = trial.sizes.long_prompt_tokens
    text = f"The secret number is {SECRET_NUMBER}.\n\n{random_words(length)}\n\nWhat is the secret number?"
    computed = ask(trial.api, question(text, 8))

    evicting = math.ceil(1.1 * trial.cluster.cache_tokens() / length)
    ask_together(trial.api, [question(random_words(length), 1) for _ in range(evicting)])

    loaded = ask(trial.api, question(text, 8))
    from_host = trial.cluster.node_metric("helixflow_replica_loaded_tokens_total")

    is_loaded = min(loaded.cached_tokens, from_host) >= 0.8 * loaded.prompt_tokens
    detail = (
        f"{loaded.cached_tokens} of {loaded.prompt_tokens} tokens cached, and {from_host:.0f} expected in the tier; "
        f"first token after {loaded.first_token_seconds:.2f} s instead of {computed.first_token_seconds:.2f} s"
    )
    trial.report.check("an evicted prompt is loaded", is_loaded, detail)

    detail = f"{loaded.text!r} after {computed.text!r}"
    trial.report.check("its answer is the same", loaded.text == computed.text, detail)


def count_check_outcomes(log: str) -> Counter[str]:
    return Counter(CHECK_OUTCOME.findall(log))


def quick_checks(trial: Trial) -> None:
    """Judges the quick checks during the load of the earlier steps, or else during the agents."""
    if not trial.log_under_load:
        trial.serve(Variant.SMALL_CACHE)
        replay_agents(trial, trial.api)

    outcomes = count_check_outcomes(trial.log_under_load)
    detail = f"{outcomes['Passed']} passed, {outcomes['Failed']} failed, {outcomes['Inconclusive']} inconclusive"
    trial.report.check("no quick check fails under load", outcomes["Passed"] > 0 and not outcomes["Failed"], detail)
