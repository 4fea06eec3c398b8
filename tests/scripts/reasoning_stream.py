"""Streams one answer with an unmodified client, and prints its reasoning, its text and its calls as JSON.

python reasoning_stream.py HOST:PORT MODEL chat|responses|messages
"""

import json
import sys
from typing import Any

import anthropic
import openai

QUESTION: Any = [{"role": "user", "content": "How deep is the harbour?"}]
SCHEMA = {"type": "object", "properties": {"port": {"type": "string"}, "berth": {"type": "integer"}}}


def chat(address: str, model: str) -> list[Any]:
    client = openai.OpenAI(base_url=f"http://{address}/v1", api_key="none", max_retries=0)
    tools: Any = [{"type": "function", "function": {"name": "depth", "parameters": SCHEMA}}]
    with client.chat.completions.stream(model=model, messages=QUESTION, tools=tools) as stream:
        message: Any = stream.get_final_completion().choices[0].message
    calls = [[call.function.name, json.loads(call.function.arguments)] for call in message.tool_calls]
    return [message.reasoning_content, message.content, calls]


def responses(address: str, model: str) -> list[Any]:
    client = openai.OpenAI(base_url=f"http://{address}/v1", api_key="none", max_retries=0)
    tools: Any = [{"type": "function", "name": "depth", "parameters": SCHEMA}]
    with client.responses.stream(model=model, input=QUESTION, tools=tools) as stream:
        deltas = "".join(getattr(event, "delta", "") for event in stream)
        output: Any = stream.get_final_response().output
    reasoning, text = (item.content[0].text for item in output[:2])
    assert deltas == reasoning + text + "".join(call.arguments for call in output[2:]), deltas
    return [reasoning, text, [[call.name, json.loads(call.arguments)] for call in output[2:]]]


def messages(address: str, model: str) -> list[Any]:
    client = anthropic.Anthropic(base_url=f"http://{address}", api_key="none", max_retries=0)
    options: Any = {"tools": [{"name": "depth", "input_schema": SCHEMA}], "thinking": {"type": "adaptive"}}
    with client.messages.stream(model=model, messages=QUESTION, max_tokens=2000, **options) as stream:
        blocks: Any = stream.get_final_message().content
    return [blocks[0].thinking, blocks[1].text, [[block.name, block.input] for block in blocks[2:]]]


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    print(json.dumps({"chat": chat, "responses": responses, "messages": messages}[sys.argv[3]](*sys.argv[1:3])))
