"""The contract for engines: everything that a node relies on. The same tests run on the engines and their stand-ins.

HELIXFLOW_TEST_ENGINES names the subjects, by default the stand-ins and llama.cpp. The word after `test_` is a test's
chapter, and a test whose name ends with `_on_DIALECT` runs only there.
"""

import os
import shutil
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from engines import ADMIN_KEY, CONTEXT, KEY, KV_TOKENS, MODEL, SUBJECTS, Answer, Engine, started
from processes import wait_until
from tiny_safetensors import write_tiny_adapter

NAMES = os.environ.get("HELIXFLOW_TEST_ENGINES", "").split() or sorted(set(SUBJECTS) - {"vllm", "sglang"})
# The path at which each engine describes itself and the field of its version, in the order in which a node asks.
INFO = {
    "vllm": ("/version", "version"),
    "sglang": ("/server_info", "version"),
    "llama-server": ("/props", "build_info"),
}
SLEEP = {"vllm": ["/sleep?level=1", "/wake_up"], "sglang": ["/release_memory_occupation", "/resume_memory_occupation"]}
ADAPTERS = {
    "vllm": ["/v1/load_lora_adapter", "/v1/unload_lora_adapter"],
    "sglang": ["/load_lora_adapter", "/unload_lora_adapter"],
}
# The token of the byte `a`.
LETTER = 100
SHORT = [1, LETTER, LETTER + 1]
# Two of vLLM's blocks, and the token that an engine always computes.
LONG = list(range(3, 3 + 129))


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    test = metafunc.function.__name__
    chapter, dialect = test.split("_")[1], test.partition("_on_")[2]
    names = [name for name in NAMES if chapter in SUBJECTS[name].chapters and dialect in ("", SUBJECTS[name].dialect)]
    metafunc.parametrize("engine", names, indirect=True)


@pytest.fixture(scope="module")
def start(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Engine]]:
    # Only the teardown ends the engines, and SIGTERM would skip it.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        yield cache(lambda name: stack.enter_context(started(SUBJECTS[name], tmp_path_factory.mktemp(name))))


@pytest.fixture
def engine(request: pytest.FixtureRequest, start: Callable[[str], Engine]) -> Engine:
    return start(request.param)


def refusal(engine: Engine, answer: Answer) -> str:
    """Returns the message of a refused request."""
    assert answer.status == 400, answer.text[:500]
    return str((answer.json() if engine.dialect == "sglang" else answer.json()["error"])["message"])


def is_overflow(message: str) -> bool:
    return any(phrase in message for phrase in ("context length", "context size", "max_model_len"))


def test_keys_protect_generation_but_not_the_health_check(engine: Engine) -> None:
    assert [engine.complete(SHORT, key=key).status for key in (KEY, "wrong", ADMIN_KEY)] == [200, 401, 401]
    assert engine.call("/health", key="wrong").status == 200


def test_keys_open_a_description_that_identifies_the_engine(engine: Engine) -> None:
    path, _ = INFO[engine.dialect]
    answers = {other: answer for other, _ in INFO.values() if (answer := engine.call(other)).status == 200}
    # A node takes the first path that answers. The order matters, since vLLM in development mode has SGLang's path too.
    assert next(iter(answers)) == path
    assert [other for other, name in INFO.values() if other in answers and answers[other].json().get(name)] == [path]
    assert engine.call(path, key="wrong").status == (200 if engine.dialect == "vllm" else 401)
    assert not any(ADMIN_KEY in answer.text for answer in answers.values())
    assert not any(KEY in engine.call(other, key="wrong").text for other in answers)


def test_keys_of_clients_do_not_open_the_admin_routes_on_sglang(engine: Engine) -> None:
    for path in SLEEP["sglang"][1:] + ADAPTERS["sglang"]:
        assert engine.call(path, {"lora_name": "a"}).status == 401, path


def test_tokens_are_streamed_by_their_ids_up_to_the_limit(engine: Engine) -> None:
    answer = engine.complete(SHORT, 7)
    assert len(answer.tokens) == 7
    if engine.dialect == "llama-server":
        assert answer.events[-1]["stop_type"] == "limit"
    else:
        assert answer.choices[-1]["finish_reason"] == "length"
        assert answer.events[-1]["usage"]["prompt_tokens"] == len(SHORT)
        assert answer.text.endswith("data: [DONE]\n\n")
        assert engine.call("/v1/models").json()["data"][0]["id"] == MODEL


def test_tokens_of_a_probe_are_accepted_unless_they_are_all_zero(engine: Engine) -> None:
    assert len(engine.complete([1], 1).tokens) == 1
    assert engine.complete([0], 1).status == (400 if engine.dialect == "sglang" else 200)


def test_sampling_obeys_a_logit_bias_and_returns_the_stop_token(engine: Engine) -> None:
    if engine.dialect == "llama-server":
        assert engine.complete(SHORT, logit_bias=[[LETTER, 100]]).tokens == [LETTER] * 4
        return
    assert engine.complete(SHORT, logit_bias={LETTER: 100}).tokens == [LETTER] * 4
    answer = engine.complete(SHORT, logit_bias={LETTER: 100}, stop_token_ids=[LETTER], ignore_eos=False)
    assert (answer.tokens, answer.choices[-1]["finish_reason"]) == ([LETTER], "stop")


def test_limits_of_parameters_are_named_and_only_vllm_checks_the_model(engine: Engine) -> None:
    assert engine.complete(SHORT, model="other").status == (404 if engine.dialect == "vllm" else 200)
    if name := {"vllm": "temperature", "sglang": "repetition_penalty"}.get(engine.dialect):
        fields: dict[str, Any] = {name: 3}
        assert f"{name} must " in refusal(engine, engine.complete(SHORT, **fields))


def test_limits_of_the_context_are_those_that_the_node_computes(engine: Engine) -> None:
    longest = CONTEXT - 1
    if engine.dialect == "sglang":
        info, size = engine.call("/server_info").json(), KV_TOKENS["sglang"]
        longest = size - 6
        keys = ["max_req_len", "max_req_input_len", "max_total_num_tokens", "page_size"]
        assert [info.get(key) for key in keys] == [size, longest, size, 1]
    for room in (1, 20):
        assert len(engine.complete([LETTER] * (longest + 1 - room), room).tokens) == room
    assert refusal(engine, engine.complete([LETTER] * (longest + 1), 1))


def test_limits_admit_a_request_that_fills_the_cache_and_never_runs_on_sglang(engine: Engine) -> None:
    with pytest.raises(TimeoutError):
        engine.complete([LETTER + 1] * (KV_TOKENS["sglang"] - 10), 10, timeout=2)
    assert len(engine.complete(SHORT).tokens) == 4


def alternatives(engine: Engine, temperature: float) -> dict[str, float]:
    if engine.dialect == "llama-server":
        event = engine.complete(SHORT, 1, temperature=temperature, top_k=1, n_probs=3).events[0]
        return {f"token_id:{one['id']}": one["logprob"] for one in event["completion_probabilities"][0]["top_logprobs"]}
    answer = engine.complete(SHORT, 1, temperature=temperature, top_p=0.01, logprobs=3, return_tokens_as_token_ids=True)
    return dict(answer.choices[0]["logprobs"]["top_logprobs"][0])


def test_logprobs_name_their_tokens_and_precede_the_temperature(engine: Engine) -> None:
    greedy = alternatives(engine, 0)
    assert [name.startswith("token_id:") for name in greedy] == [engine.dialect != "sglang"] * 3
    assert alternatives(engine, 0.5) == pytest.approx(greedy, abs=0.01)
    if engine.dialect != "llama-server":
        # With token ids, vLLM 0.36 would score only the generated token.
        answer = engine.complete(SHORT, 1, echo=True, logprobs=1, return_token_ids=engine.dialect == "sglang")
        scores = answer.choices[0]["logprobs"]["token_logprobs"]
        assert [score is None for score in scores[:3]] == [True, False, False]


def test_chat_reports_an_overflow_in_words_that_the_node_knows(engine: Engine) -> None:
    messages = [{"role": "user", "content": "overflow" * CONTEXT}]
    answer = engine.call("/v1/chat/completions", {"model": MODEL, "messages": messages, "stream": True})
    assert is_overflow(refusal(engine, answer))


def test_metrics_have_the_size_of_the_cache(engine: Engine) -> None:
    if engine.dialect == "sglang":
        [(_, size)] = engine.series("max_total_num_tokens")
    else:
        [(labels, _)] = engine.series("cache_config_info")
        size = int(labels["block_size"]) * int(labels["num_gpu_blocks"])
    assert size == KV_TOKENS[engine.dialect]


def test_metrics_count_a_running_request(engine: Engine) -> None:
    running, *others = {
        "vllm": ["num_requests_running", "num_requests_waiting", "kv_cache_usage_perc"],
        "sglang": ["num_running_reqs", "num_queue_reqs", "token_usage"],
    }[engine.dialect]
    assert all(engine.series(name) for name in (running, *others))
    expected, has_ended = {"", "1"} if engine.dialect == "sglang" else {None}, Event()

    def load() -> None:
        while not has_ended.is_set():
            assert engine.complete(SHORT, 100, priority=1).tokens

    def is_counted() -> bool:
        return {labels.get("priority") for labels, value in engine.series(running) if value == 1} == expected

    with ThreadPoolExecutor() as pool:
        loading = pool.submit(load)
        try:
            wait_until("the request is counted", lambda: loading.done() or is_counted())
        finally:
            has_ended.set()
    loading.result()


def test_cache_hits_need_the_same_salt(engine: Engine) -> None:
    assert [engine.complete(LONG, 1, cache_salt=salt).cached for salt in "aab"] == [0, 128, 0]


def test_cache_events_have_the_tokens_the_salt_and_the_evictions(engine: Engine) -> None:
    assert [engine.complete(LONG, 1, cache_salt=salt).cached for salt in "cc"] == [0, 128]
    for other in range(5):
        engine.complete([LETTER] * 190, 1, cache_salt=f"d{other}")
    events: list[dict[str, Any]] = []

    def received(kind: str) -> list[dict[str, Any]]:
        events.extend(engine.kv_events())
        return [event for event in events if event["type"] == kind]

    def is_own(event: dict[str, Any]) -> bool:
        return "c" in ([event.get("cache_salt")] if engine.dialect == "sglang" else event["extra_keys"][0] or [])

    stored = wait_until("the prompt is stored", lambda: list(filter(is_own, received("BlockStored"))))[0]
    hashes = stored["block_hashes"][:128]
    assert (stored["parent_block_hash"], stored["token_ids"][:128]) == (None, LONG[:128])
    assert len(hashes) == (128 if engine.dialect == "sglang" else 2)

    def removed() -> list[int]:
        return [one for event in received("BlockRemoved") for one in event["block_hashes"] if one in hashes]

    wait_until("the prompt is evicted", lambda: len(removed()) == len(hashes))
    assert removed() == (hashes if engine.dialect == "sglang" else hashes[::-1])
    assert engine.complete(LONG, 1, cache_salt="c").cached == 0


def load_adapter(engine: Engine, folder: Path, module: str = "o_proj") -> Answer:
    body = {"lora_name": folder.name, "lora_path": str(write_tiny_adapter(folder, module, "adapted"))}
    return engine.administer(ADAPTERS[engine.dialect][0], body)


def test_adapters_answer_by_their_names_until_they_are_unloaded(engine: Engine, tmp_path: Path) -> None:
    base, model = engine.complete(SHORT, 7).tokens, f"{MODEL}:one" if engine.dialect == "sglang" else "one"
    assert load_adapter(engine, tmp_path / "one").status == 200
    assert engine.complete(SHORT, 7, model=model).tokens not in (base, [])
    assert "one" in [entry["id"] for entry in engine.call("/v1/models").json()["data"]]
    assert engine.complete(SHORT, 7).tokens == base
    assert engine.administer(ADAPTERS[engine.dialect][1], {"lora_name": "one"}).status == 200
    # SGLang would load the files again.
    shutil.rmtree(tmp_path / "one")
    assert engine.complete(SHORT, model=model).status == (400 if engine.dialect == "sglang" else 404)


def test_adapters_that_fail_reveal_the_others_on_sglang(engine: Engine, tmp_path: Path) -> None:
    assert load_adapter(engine, tmp_path / "private").status == 200
    answer = load_adapter(engine, tmp_path / "broken", "q_proj")
    assert answer.status == 400
    assert "private" in answer.json()["loaded_adapters"]
    assert "private" not in answer.json()["error_message"]
    assert len(engine.complete(SHORT).tokens) == 4


def test_sleep_keeps_the_weights_and_empties_the_cache(engine: Engine) -> None:
    engine.complete(LONG)
    before = engine.complete(LONG)
    assert [engine.administer(path, {}).status for path in SLEEP[engine.dialect]] == [200, 200]
    after = engine.complete(LONG)
    assert (after.tokens, before.cached, after.cached) == (before.tokens, 128, 0)
