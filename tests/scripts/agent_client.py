"""The client of the agents' benchmark."""

import asyncio
import contextlib
import json
import sys
import time

from agent_engine import Settings
from agent_routers import MODEL

Message = dict[str, str]
WORD = Settings.text


async def chat(port: int, messages: list[Message], tokens: int) -> tuple[float, float]:
    """Appends the answer, and returns the times of the request and of the first token."""
    body = json.dumps({"model": MODEL, "messages": messages, "max_tokens": tokens, "stream": True}).encode()
    head = f"POST /v1/chat/completions HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\ncontent-type: application/json\r\n"
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(writer):
        sent, first, received = time.monotonic(), 0.0, bytearray()
        writer.write(f"{head}content-length: {len(body)}\r\n\r\n".encode() + body)
        while b"[DONE]" not in received[-100:]:
            received += (data := await reader.read(1 << 16))
            if not data or not received.startswith(b"HTTP/1.1 200"):
                sys.exit(f"a request has failed: {received[:200]!r} … {received[-500:]!r}")
            first = first or (time.monotonic() if WORD.encode() in received else 0.0)
    if received.count(WORD.encode()) != tokens:
        sys.exit(f"an answer lacks tokens: {received[-500:]!r}")
    messages.append({"role": "assistant", "content": WORD * tokens})
    return sent, first
