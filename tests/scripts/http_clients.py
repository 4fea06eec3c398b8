"""Asks one coordinator what clients of its HTTP interface ask, and writes what they got as one JSON object.

    python http_clients.py HOST:PORT MODEL [KEY AUTHORITIES | tools]

With an API key and a file of certificate authorities, one question is asked with TLS; with `tools`, the model is made
to call some. The clients are unmodified: the packages openai and anthropic. This script judges nothing: the Rust test
that runs it does. The packages are pinned in requirements.txt.
"""

import json
import ssl
import sys
from collections.abc import Callable
from typing import Any

import anthropic
import openai

QUESTION = "What color is the sky?"
# Seconds that any one answer may take on a busy machine.
TIMEOUT = 60


def failure(call: Callable[[], object]) -> dict[str, Any]:
    """The error of a call that must fail, as its client understands it."""
    try:
        call()
    except (openai.APIStatusError, anthropic.APIStatusError) as error:
        body = error.body if isinstance(error.body, dict) else {}
        # OpenAI's client gives the inner object, Anthropic's the whole one.
        return {"class": type(error).__name__, "status": error.status_code, **body.get("error", body)}
    return {}


def ask_openai(client: openai.OpenAI, model: str) -> dict[str, Any]:
    def chat(**options: Any) -> Any:
        options = {"model": model, "temperature": 0, "max_tokens": 12} | options
        return client.chat.completions.create(messages=[{"role": "user", "content": QUESTION}], **options)

    def complete(prompt: Any, **options: Any) -> Any:
        return client.completions.create(model=model, prompt=prompt, temperature=0, max_tokens=6, **options)

    pieces = list(chat(stream=True, stream_options={"include_usage": True}))
    raw = client.chat.completions.with_raw_response.create(
        model=model,
        messages=[{"role": "user", "content": QUESTION}],
        max_tokens=1,
        extra_headers={"x-request-id": "mine"},
    )
    return {
        "models": client.models.list().model_dump(),
        "model": client.models.retrieve(model).model_dump(),
        "chat": chat().model_dump(),
        "parts": client.chat.completions.create(
            model=model,
            temperature=0,
            max_completion_tokens=12,
            messages=[
                {
                    "role": "user",
                    "content": [{"type": "text", "text": "What color "}, {"type": "text", "text": "is the sky?"}],
                }
            ],
        ).model_dump(),
        "stream": [piece.model_dump() for piece in pieces],
        "choices": [chat(n=2, temperature=1, seed=7).model_dump() for _ in range(2)],
        "logprobs": chat(logprobs=True, top_logprobs=2).model_dump(),
        "stop": chat(stop=["blue", "sky"], max_tokens=40).model_dump(),
        "completions": complete(["The capital of France is", "One, two, three,"], logprobs=1).model_dump(),
        "echo": [piece.model_dump() for piece in complete("The capital of France is", echo=True, stream=True)],
        "responses": ask_for_responses(client, model),
        "request_id": raw.headers["x-request-id"],
        "unknown_model": failure(lambda: chat(model="none")),
        "unknown_parameter": failure(lambda: chat(extra_body={"beam_width": 4})),
        "bad_parameter": failure(lambda: chat(temperature=-1)),
        "embeddings": failure(lambda: client.embeddings.create(model=model, input="text")),
    }


def ask_for_responses(client: openai.OpenAI, model: str) -> dict[str, Any]:
    options: dict[str, Any] = {"model": model, "input": QUESTION, "temperature": 0, "max_output_tokens": 12}
    events = list(client.responses.create(stream=True, **options))
    # The client is lenient, so only this shows that each event has all the fields of OpenAI's types.
    for event in events:
        type(event).model_validate(event.to_dict())
    tool: Any = {"type": "function", "name": "weather", "parameters": WEATHER | {"additionalProperties": False}}
    forced = options | {"tools": [tool], "tool_choice": "required", "parallel_tool_calls": False}
    forced["max_output_tokens"] = 50
    with client.responses.stream(**forced) as stream:
        call = stream.get_final_response().output[0]
    result = {"type": "function_call_output", "call_id": call.call_id, "output": "rain"}
    history = [{"role": "user", "content": QUESTION}, call, result]
    return {
        "text": client.responses.create(**options).output_text,
        "events": [event.to_dict() for event in events],
        "arguments": call.arguments,
        "after": client.responses.create(**(options | {"input": history})).output_text,
    }


def ask_anthropic(client: anthropic.Anthropic, model: str) -> dict[str, Any]:
    def ask(**options: Any) -> Any:
        options = {"model": model, "max_tokens": 12, "extra_body": {"temperature": 0}} | options
        return client.messages.create(messages=[{"role": "user", "content": QUESTION}], **options)

    with client.messages.stream(
        model=model, max_tokens=12, extra_body={"temperature": 0}, messages=[{"role": "user", "content": QUESTION}]
    ) as stream:
        texts = list(stream.text_stream)
        streamed = stream.get_final_message().model_dump()
    return {
        "message": ask().model_dump(),
        "stopped": ask(stop_sequences=["sky"], system="You are a painter.").model_dump(),
        "texts": texts,
        "streamed": streamed,
        "unknown_model": failure(lambda: ask(model="none")),
    }


WEATHER = {"type": "object", "properties": {"city": {"enum": ["Oslo", "Rome"]}}, "required": ["city"]}


def ask_for_calls(address: str, model: str, options: dict[str, Any]) -> dict[str, Any]:
    client = openai.OpenAI(base_url=f"http://{address}/v1", **options)
    tool: Any = {"type": "function", "function": {"name": "weather", "parameters": WEATHER}}
    question: Any = {"role": "user", "content": "How is the weather?"}

    def chat(**more: Any) -> Any:
        return client.chat.completions.create(**({"model": model, "messages": [question], "seed": 3} | more))

    called = chat(tools=[tool], tool_choice="required", parallel_tool_calls=False)
    pieces = list(chat(tools=[tool], tool_choice="required", parallel_tool_calls=False, stream=True))
    message = called.choices[0].message
    call = message.tool_calls[0]
    conversation = [
        question,
        message.model_dump(exclude_none=True),
        {"role": "tool", "tool_call_id": call.id, "content": "rain"},
    ]
    form: Any = {"type": "json_schema", "json_schema": {"name": "weather", "schema": WEATHER}}
    message = anthropic.Anthropic(base_url=f"http://{address}", **options).messages.create(
        model=model,
        max_tokens=100,
        messages=[{"role": "user", "content": "How is the weather?"}],
        tools=[{"name": "weather", "input_schema": WEATHER}],
        tool_choice={"type": "tool", "name": "weather"},
    )
    return {
        "called": called.model_dump(),
        "stream": [piece.model_dump() for piece in pieces],
        "after": chat(messages=conversation, tools=[tool], max_tokens=4).model_dump(),
        "matching": chat(response_format=form).model_dump(),
        "anthropic": message.model_dump(),
    }


def ask_securely(address: str, model: str, key: str, authorities: str) -> dict[str, Any]:
    trust = ssl.create_default_context(cafile=authorities)

    def connect(key: str) -> openai.OpenAI:
        http = openai.DefaultHttpxClient(verify=trust)
        return openai.OpenAI(base_url=f"https://{address}/v1", api_key=key, max_retries=0, http_client=http)

    def chat(key: str) -> Any:
        messages: Any = [{"role": "user", "content": QUESTION}]
        return connect(key).chat.completions.create(model=model, max_tokens=1, messages=messages)

    def respond(key: str) -> Any:
        return connect(key).responses.create(model=model, max_output_tokens=1, input=QUESTION)

    return {
        "chat": chat(key).model_dump(),
        "response": respond(key).model_dump(),
        "wrong_key": [failure(lambda: chat("hfk_0")), failure(lambda: respond("hfk_0"))],
    }


def main() -> None:
    address, model, *more = sys.argv[1:]
    # Both clients insist on a key, and repeat failed requests, which would hide the failure.
    options: dict[str, Any] = {"api_key": "none", "max_retries": 0, "timeout": TIMEOUT}
    if more == ["tools"]:
        json.dump(ask_for_calls(address, model, options), sys.stdout)
        return
    if more:
        json.dump(ask_securely(address, model, *more), sys.stdout)
        return
    results = {
        "openai": ask_openai(openai.OpenAI(base_url=f"http://{address}/v1", **options), model),
        "anthropic": ask_anthropic(anthropic.Anthropic(base_url=f"http://{address}", **options), model),
    }
    json.dump(results, sys.stdout)


if __name__ == "__main__":
    main()
