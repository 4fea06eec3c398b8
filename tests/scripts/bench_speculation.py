"""Compares a node that decodes speculatively with one that does not, in turns, and checks that the answers are equal.

    python bench_speculation.py HELIXFLOW MODEL

A single request is timed from its first token to its last, and the full load as a whole. The texts are files of this
repository. The ratio of a row is the median of its paired ratios.
"""

import json
import pathlib
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

from one_node import Server, one_node

ROOT = pathlib.Path(__file__).parents[2]
ROUNDS = 3
CODE = (ROOT / "tests/scripts/llama_server.py").read_text()
PROSE = " ".join((ROOT / "LICENSE").read_text().split()[100:260])
TOPICS = ["a lighthouse keeper", "a robot that cooks", "a journey to Mars", "an old violin"]
# The prompts, which are sent at the same time, their temperature, and the most tokens of an answer.
ROWS: dict[str, tuple[list[str], float, int]] = {
    "edit code": (
        [f"```python\n{CODE}```\n\nRename `options` to `params` in this code. Print the whole code."],
        0,
        256,
    ),
    "quote text": ([f"{PROSE}\n\nRepeat the text above word for word."], 0, 192),
    "free text": (["Explain how vaccines work."], 0, 192),
    "free text, sampled": ([f"Write a story about {TOPICS[0]}."], 0.8, 192),
    "16 requests": (
        [f"Write {kind} about {topic}." for kind in ("a story", "a poem", "a song", "an essay") for topic in TOPICS],
        0.8,
        48,
    ),
}


def ask(server: Server, prompt: str, temperature: float, tokens: int) -> tuple[str, float]:
    """Returns the answer, and the seconds from its first text to its end."""
    messages = [{"role": "user", "content": prompt}]
    body = {"messages": messages, "temperature": temperature, "seed": 1, "max_tokens": tokens, "stream": True}
    text, began = "", 0.0
    with server.post("/chat/completions", {"model": server.model(), **body}) as events:
        for event in (json.loads(line[6:]) for line in events if line.startswith(b"data: {")):
            if not text:
                began = time.perf_counter()
            text += event["choices"][0]["delta"].get("content") or ""
    return text, time.perf_counter() - began


def run(server: Server, prompts: list[str], temperature: float, tokens: int) -> tuple[list[str], float]:
    began = time.perf_counter()
    with ThreadPoolExecutor(len(prompts)) as pool:
        answers = list(pool.map(lambda prompt: ask(server, prompt, temperature, tokens), prompts))
    return [text for text, _ in answers], answers[0][1] if len(answers) == 1 else time.perf_counter() - began


def compare(name: str, drafting: Server, plain: Server) -> None:
    ratios = []
    for number in range(ROUNDS):
        results = [run(server, *ROWS[name]) for server in (drafting, plain)[:: -1 if number % 2 else 1]]
        (texts, seconds), (plain_texts, plain_seconds) = results[:: -1 if number % 2 else 1]
        if texts != plain_texts:
            sys.exit(f"{name}: the answers differ: {texts} {plain_texts}")
        ratios.append(plain_seconds / seconds)
    spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
    print(f"{name:20} {statistics.median(ratios):5.2f}  {spread}  {len(texts[0]):10}  {texts[0][:40]!r}", flush=True)


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    _, binary, model = sys.argv
    with (
        tempfile.TemporaryDirectory() as folder,
        one_node(binary, model, pathlib.Path(folder, "drafting")) as drafting,
        one_node(binary, model, pathlib.Path(folder, "plain"), ["--no-speculation"]) as plain,
    ):
        print(f"{'row':20} speed  range         characters  answer")
        for name in ROWS:
            compare(name, drafting, plain)


if __name__ == "__main__":
    main()
