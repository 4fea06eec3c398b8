"""Lets a model answer with the help of a tool, through an unmodified client. Prints its calls and its answer as JSON.

python tool_loop.py HOST:PORT MODEL chat|responses|messages
"""

import json
import sys
from typing import Any

import anthropic
import openai

QUESTION = {"role": "user", "content": "What is the weather in Oslo?"}
SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}
TOOL = {"name": "get_weather", "description": "Returns the current weather in a city."}
RESULT = '{"degrees_celsius": 17, "sky": "rain"}'
MAX_TOKENS = 48


def chat(address: str, model: str) -> list[Any]:
    client = openai.OpenAI(base_url=f"http://{address}/v1", api_key="none", max_retries=0)
    tools = [{"type": "function", "function": TOOL | {"parameters": SCHEMA}}]
    options: Any = {"model": model, "tools": tools, "temperature": 0, "max_tokens": MAX_TOKENS}
    messages: Any = [QUESTION]
    with client.chat.completions.stream(messages=messages, **options) as stream:
        message: Any = stream.get_final_completion().choices[0].message
    messages.append(message)
    messages += [{"role": "tool", "tool_call_id": call.id, "content": RESULT} for call in message.tool_calls]
    answer = client.chat.completions.create(messages=messages, **options).choices[0].message.content
    return [[[call.function.name, json.loads(call.function.arguments)] for call in message.tool_calls], answer]


def responses(address: str, model: str) -> list[Any]:
    client = openai.OpenAI(base_url=f"http://{address}/v1", api_key="none", max_retries=0)
    tools = [TOOL | {"type": "function", "parameters": SCHEMA}]
    options: Any = {"model": model, "tools": tools, "temperature": 0, "max_output_tokens": MAX_TOKENS}
    with client.responses.stream(input=QUESTION["content"], **options) as stream:
        first: Any = stream.get_final_response()
    calls = [item for item in first.output if item.type == "function_call"]
    results: Any = [{"type": "function_call_output", "call_id": call.call_id, "output": RESULT} for call in calls]
    answer = client.responses.create(previous_response_id=first.id, input=results, **options).output_text
    return [[[call.name, json.loads(call.arguments)] for call in calls], answer]


def messages(address: str, model: str) -> list[Any]:
    client = anthropic.Anthropic(base_url=f"http://{address}", api_key="none", max_retries=0)
    # The client is lenient, so only this shows that a model has all the fields of Anthropic's type.
    anthropic.types.ModelInfo.model_validate(client.models.retrieve(model).to_dict())
    tools = [TOOL | {"input_schema": SCHEMA}]
    options: Any = {"model": model, "tools": tools, "max_tokens": MAX_TOKENS, "extra_body": {"temperature": 0}}
    history: Any = [QUESTION]
    with client.messages.stream(messages=history, **options) as stream:
        blocks: Any = stream.get_final_message().content
    calls = [block for block in blocks if block.type == "tool_use"]
    results = [{"type": "tool_result", "tool_use_id": call.id, "content": RESULT} for call in calls]
    history += [{"role": "assistant", "content": blocks}, {"role": "user", "content": results}]
    answer = client.messages.create(messages=history, **options).content[0].text
    return [[[call.name, call.input] for call in calls], answer]


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    print(json.dumps({"chat": chat, "responses": responses, "messages": messages}[sys.argv[3]](*sys.argv[1:3])))
