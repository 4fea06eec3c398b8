"""Asks one coordinator for embeddings, and writes what it got as one JSON object.

    python embedding_client.py HOST:PORT MODEL TEXTS.json

The client is unmodified: the package openai, which asks for base64 unless told otherwise. This script judges nothing:
the Rust test that runs it does. The packages are pinned in requirements.txt.
"""

import json
import sys
from typing import Any

import openai

from http_clients import TIMEOUT, failure

# "hello world" with [CLS] and [SEP].
TOKENS = [101, 7592, 2088, 102]


def main() -> None:
    address, model, file = sys.argv[1:]
    with open(file, encoding="utf-8") as lines:
        texts = json.load(lines)
    client = openai.OpenAI(base_url=f"http://{address}/v1", api_key="none", max_retries=0, timeout=TIMEOUT)

    def embed(given: Any, **options: Any) -> Any:
        return client.embeddings.create(**({"model": model, "input": given} | options))

    def vectors(given: Any, **options: Any) -> list[list[float]]:
        return [entry.embedding for entry in embed(given, **options).data]

    answer = embed(texts)
    results = {
        "texts": [entry.embedding for entry in answer.data],
        "order": [entry.index for entry in answer.data],
        "model": answer.model,
        "usage": answer.usage.model_dump(),
        "floats": vectors(texts, encoding_format="float"),
        "text": vectors("hello world", dimensions=384),
        "tokens": vectors(TOKENS),
        "lists": vectors([TOKENS, TOKENS]),
        "dimensions": failure(lambda: embed("hello", dimensions=100)),
        "too_long": failure(lambda: embed(["hello", "hello " * 511])),
        "empty": failure(lambda: embed(["hello", ""])),
        "too_many": failure(lambda: embed(["hello"] * 2049)),
        "unknown_parameter": failure(lambda: embed("hello", extra_body={"normalize": False})),
        "chat": failure(
            lambda: client.chat.completions.create(model=model, messages=[{"role": "user", "content": "hello"}])
        ),
    }
    json.dump(results, sys.stdout)


if __name__ == "__main__":
    main()
