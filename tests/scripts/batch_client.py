"""Runs a batch with the unmodified `openai` package, and prints its figures as JSON.

Usage: DATA_DIR COORDINATOR KEY MODEL MODE LINES [VICTIM...]. The mode `run` kills each victim in turn while the batch
runs, and `latency` measures other requests with and without a batch.
"""

import json
import os
import signal
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import openai
from openai.types import Batch

FOLDER, COORDINATOR, KEY, MODEL, MODE = sys.argv[1:6]
LINES, VICTIMS = int(sys.argv[6]), sys.argv[7:]
DEADLINE = time.monotonic() + 300 + LINES / 30


def processes() -> dict[str, Any]:
    return {one["id"]: one for one in json.loads(Path(FOLDER, "cluster.json").read_text())["processes"]}


client = openai.OpenAI(base_url=f"http://{processes()[COORDINATOR]['api']}/v1", api_key=KEY, max_retries=8)


def line(number: int, tokens: int | str = 2) -> str:
    body = {"model": MODEL, "messages": [{"role": "user", "content": f"Confidential {number}"}], "max_tokens": tokens}
    # The padding gives the file a realistic size.
    return json.dumps({"custom_id": f"é{number}", "url": "/v1/chat/completions", "body": body}) + " " * 1000


def submit(lines: list[str]) -> Batch:
    content = "\r\n\r\n".join(lines).encode("utf-8-sig")
    file = client.files.create(
        file=("a.jsonl", content), purpose="batch", expires_after={"anchor": "created_at", "seconds": 7200}
    )
    assert (file.bytes, file.expires_at) == (len(content), file.created_at + 7200)
    assert client.files.content(file.id).read() == content
    return client.batches.create(input_file_id=file.id, endpoint="/v1/chat/completions", completion_window="24h")


def wait(batch: Batch, answers: int = sys.maxsize) -> Batch:
    """Waits for the end of a batch, or for so many answers."""
    while batch.status in {"validating", "in_progress", "cancelling"}:
        assert time.monotonic() < DEADLINE, batch
        if batch.request_counts and batch.request_counts.completed >= answers:
            break
        time.sleep(0.1)
        batch = Batch.model_validate(client.batches.retrieve(batch.id).to_dict())
    return batch


def results(file: str | None) -> list[Any]:
    assert file
    return [json.loads(text) for text in client.files.content(file).read().splitlines()]


def peak_mib(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) // 1024


def run() -> dict[str, Any]:
    invalid = wait(submit([line(0), "{oops"]))
    assert invalid.errors
    assert [(error.line, error.code) for error in invalid.errors.data or []] == [(3, "invalid_json_line")]
    batch, killed_at = submit([line(number, "many" if number == 7 else 2) for number in range(LINES)]), []
    for turn, victim in enumerate(VICTIMS):
        batch = wait(batch, 1 + turn * LINES // 5)
        assert batch.request_counts
        killed_at.append(batch.request_counts.completed)
        os.kill(processes()[victim]["pid"], signal.SIGKILL)
    batch = wait(batch)
    answers, errors = results(batch.output_file_id), results(batch.error_file_id)
    assert [(error["line"], error["response"]["status_code"]) for error in errors] == [(15, 400)], errors
    assert sorted(one["custom_id"] for one in answers + errors) == sorted(f"é{number}" for number in range(LINES))
    assert [one.id for one in client.batches.list(limit=1)] == [batch.id, invalid.id]
    assert client.files.delete(invalid.input_file_id).deleted
    assert [one.id for one in client.files.list(purpose="batch")] == [batch.input_file_id]
    survivors = [one["pid"] for name, one in processes().items() if name[0] == "c" and name not in VICTIMS]
    tokens = sum(one["response"]["body"]["usage"]["completion_tokens"] for one in answers)
    return {"id": batch.id, "tokens": tokens, "killed_at": killed_at, "peak_mib": max(map(peak_mib, survivors))}


def first_token_ms(number: int) -> float:
    time.sleep(0.02)
    began = time.monotonic()
    client.completions.create(model=MODEL, prompt=f"{number} is a number, and the next one is", max_tokens=1)
    return (time.monotonic() - began) * 1000


def latency() -> dict[str, Any]:
    times: dict[str, list[float]] = {"alone": [], "beside": []}
    answers = 0
    for _ in range(3):
        times["alone"] += map(first_token_ms, range(100))
        batch = wait(submit([line(number, 16) for number in range(LINES)]), 1)
        times["beside"] += map(first_token_ms, range(100))
        batch = wait(client.batches.cancel(batch.id))
        assert batch.status == "cancelled"
        answers += len(results(batch.output_file_id))
    figures = {name: statistics.quantiles(values, n=100)[49::49] for name, values in times.items()}
    return {"p50_and_p99_ms": figures, "answers": answers}


print(json.dumps(run() if MODE == "run" else latency()))
