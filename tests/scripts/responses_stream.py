"""Streams one sampled response with an unmodified `openai`, one JSON string a line for each piece of text.

python responses_stream.py HOST:PORT MODEL TOKENS
"""

import json
import sys

import openai


def main(address: str, model: str, tokens: str) -> None:
    client = openai.OpenAI(base_url=f"http://{address}/v1", api_key="none", max_retries=0)
    options = {"max_output_tokens": int(tokens), "temperature": 0.9, "extra_body": {"seed": 7, "ignore_eos": True}}
    text = ""
    for number, event in enumerate(client.responses.create(model=model, input="Tell a story.", stream=True, **options)):
        assert event.sequence_number == number
        if event.type == "response.output_text.delta":
            text += event.delta
            print(json.dumps(event.delta), flush=True)
    assert (event.response.output_text, event.response.usage.output_tokens) == (text, int(tokens))


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    main(*sys.argv[1:])
