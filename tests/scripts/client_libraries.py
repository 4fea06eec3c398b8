"""Calls a cluster with popular Python libraries, each in its default way, and checks what they return.

    python client_libraries.py HOST:PORT MODEL

The model must be trained to call tools. The libraries learn the address from their usual environment variables, and
are pinned in client_requirements.txt.
"""

import os
import sys
import traceback
from collections.abc import Callable
from typing import Literal

import agents
import anthropic
import instructor
import openai
import pydantic
import pydantic_ai
from langchain_anthropic import ChatAnthropic
from langchain_core.exceptions import ContextOverflowError
from langchain_core.messages import HumanMessage, ToolMessage
from langchain_openai import ChatOpenAI
from llama_index.core.llms import ChatMessage
from llama_index.core.tools import FunctionTool
from llama_index.llms.openai_like import OpenAILike

ADDRESS, MODEL = sys.argv[1:]
QUESTION = "What color is the sky? Answer in one sentence."
TASK = "What is the temperature in Oslo?"
# Only the tool knows this number.
RESULT = "17"
Sky = pydantic.create_model("Sky", color=(Literal["blue", "grey"], ...), is_clear=(bool, ...))


def weather(city: str) -> str:
    """Returns the current temperature in a city."""
    return f"It is {RESULT} degrees in {city}."


def try_openai() -> None:
    client = openai.OpenAI()
    assert client.responses.create(model=MODEL, instructions="Be brief.", input=QUESTION).output_text
    assert client.responses.parse(model=MODEL, input=QUESTION, text_format=Sky).output_parsed.color
    messages = [{"role": "user", "content": QUESTION}]
    assert client.chat.completions.parse(model=MODEL, messages=messages, response_format=Sky).choices[0].message.parsed


def try_anthropic() -> None:
    client, messages = anthropic.Anthropic(), [{"role": "user", "content": QUESTION}]
    assert client.messages.create(model=MODEL, max_tokens=100, messages=messages).content[0].text
    assert client.messages.parse(model=MODEL, max_tokens=100, messages=messages, output_format=Sky).parsed_output.color
    task, tools = [{"role": "user", "content": TASK}], [anthropic.beta_tool(weather)]
    runner = client.beta.messages.tool_runner(model=MODEL, max_tokens=100, messages=task, tools=tools)
    assert RESULT in runner.until_done().content[0].text


def try_langchain() -> None:
    for make in [ChatOpenAI, lambda model: ChatOpenAI(model=model, use_responses_api=True), ChatAnthropic]:
        chat, agent = make(model=MODEL), make(model=MODEL).bind_tools([weather])
        assert "".join(piece.text for piece in chat.stream(QUESTION))
        assert chat.with_structured_output(Sky).invoke(QUESTION).color
        called = agent.invoke(TASK)
        result = ToolMessage(weather(**called.tool_calls[0]["args"]), tool_call_id=called.tool_calls[0]["id"])
        assert RESULT in agent.invoke([HumanMessage(TASK), called, result]).text
        try:
            chat.invoke("leaf " * 9000)
        except ContextOverflowError:
            continue
        raise AssertionError("a prompt beyond the context was answered")


def try_pydantic_ai() -> None:
    for provider in ["openai", "openai-chat", "anthropic"]:
        assert pydantic_ai.Agent(f"{provider}:{MODEL}", instructions="Be brief.").run_sync(QUESTION).output
        assert pydantic_ai.Agent(f"{provider}:{MODEL}", output_type=Sky).run_sync(QUESTION).output.color
        assert RESULT in pydantic_ai.Agent(f"{provider}:{MODEL}", tools=[weather]).run_sync(TASK).output


def try_agents_sdk() -> None:
    model = f"openai/{MODEL}"
    assert agents.Runner.run_sync(agents.Agent(name="Assistant", model=model), QUESTION).final_output
    assert agents.Runner.run_sync(agents.Agent(name="Judge", model=model, output_type=Sky), QUESTION).final_output.color
    agent = agents.Agent(name="Forecaster", model=model, tools=[agents.function_tool(weather)])
    assert RESULT in agents.Runner.run_sync(agent, TASK).final_output


def try_instructor() -> None:
    for provider in ["openai", "anthropic"]:
        client = instructor.from_provider(f"{provider}/{MODEL}")
        assert client.create(response_model=Sky, messages=[{"role": "user", "content": QUESTION}]).color


def try_llama_index() -> None:
    options = {"api_base": os.environ["OPENAI_BASE_URL"], "is_chat_model": True, "is_function_calling_model": True}
    chat = OpenAILike(model=MODEL, **options)
    assert chat.complete(QUESTION).text
    assert list(chat.stream_chat([ChatMessage(role="user", content=QUESTION)]))[-1].message.content
    assert chat.as_structured_llm(Sky).complete(QUESTION).raw.color
    assert RESULT in str(chat.predict_and_call([FunctionTool.from_defaults(weather)], TASK))


def works(attempt: Callable[[], None]) -> bool:
    try:
        attempt()
    except Exception:
        traceback.print_exc()
        print(f"FAILED {attempt.__name__}", flush=True)
        return False
    print(f"ok     {attempt.__name__}", flush=True)
    return True


def main() -> None:
    os.environ.update(OPENAI_BASE_URL=f"http://{ADDRESS}/v1", ANTHROPIC_BASE_URL=f"http://{ADDRESS}")
    # The Agents SDK would send its traces to OpenAI.
    os.environ.update(OPENAI_API_KEY="none", ANTHROPIC_API_KEY="none", OPENAI_AGENTS_DISABLE_TRACING="1")
    attempts = [try_openai, try_anthropic, try_langchain, try_pydantic_ai, try_agents_sdk, try_instructor]
    failures = [attempt for attempt in [*attempts, try_llama_index] if not works(attempt)]
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
