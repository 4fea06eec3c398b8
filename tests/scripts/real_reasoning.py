"""Checks that each API returns a real model's reasoning apart from its answer, within the thinking budget.

python real_reasoning.py HOST:PORT MODEL
"""

import sys
from typing import Any

import anthropic
import openai

ADDRESS, MODEL = sys.argv[1:]
QUESTION: Any = [{"role": "user", "content": "What is the capital of France? Answer with one word."}]
BUDGET = 16
OPENAI = openai.OpenAI(base_url=f"http://{ADDRESS}/v1", api_key="none", max_retries=0)


def chat() -> tuple[str, str]:
    """Has no budget, so the model closes its reasoning itself."""
    with OPENAI.chat.completions.stream(model=MODEL, messages=QUESTION, temperature=0, max_tokens=500) as stream:
        message: Any = stream.get_final_completion().choices[0].message
    return message.reasoning_content, message.content


def responses() -> tuple[str, str]:
    options: Any = {"temperature": 0, "max_output_tokens": 64, "extra_body": {"thinking_token_budget": BUDGET}}
    response: Any = OPENAI.responses.create(model=MODEL, input=QUESTION, **options)
    # The count includes the two markers.
    assert response.usage.output_tokens_details.reasoning_tokens <= BUDGET + 2, response.usage
    return response.output[0].content[0].text, response.output_text


def messages() -> tuple[str, str]:
    client = anthropic.Anthropic(base_url=f"http://{ADDRESS}", api_key="none", max_retries=0)
    options: Any = {"thinking": {"type": "enabled", "budget_tokens": BUDGET}, "extra_body": {"temperature": 0}}
    with client.messages.stream(model=MODEL, messages=QUESTION, max_tokens=64, **options) as stream:
        blocks: Any = stream.get_final_message().content
    return blocks[0].thinking, blocks[1].text


if __name__ == "__main__":
    for api in [chat, responses, messages]:
        reasoning, answer = api()
        # After a badly closed reasoning, the model begins another turn, which may name Paris too.
        is_answer = answer.strip("*.") == "Paris"
        assert all([len(reasoning) > 20, is_answer, "think>" not in reasoning]), (reasoning, answer)
        print(f"ok     {api.__name__}: {len(reasoning)} characters of reasoning, then {answer!r}", flush=True)
