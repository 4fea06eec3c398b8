"""The client of the agents' benchmark."""

import asyncio
import contextlib
import json
import time

from agent_engine import Settings
from agent_routers import MODEL

Message = dict[str, str]
WORD = Settings.text


class ChatError(Exception):
    """The router has refused a request, or has not sent its whole answer."""


async def chat(port: int, messages: list[Message], tokens: int, session: str = "") -> tuple[float, float]:
    """Appends the answer, and returns the times of the request and of the first token."""
    body = json.dumps({"model": MODEL, "messages": messages, "max_tokens": tokens, "stream": True}).encode()
    head = f"POST /v1/chat/completions HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\ncontent-type: application/json\r\n"
    if session:
        head += f"x-claude-code-session-id: {session}\r\n"

    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(writer):
        sent = time.monotonic()
        writer.write(f"{head}content-length: {len(body)}\r\n\r\n".encode() + body)

        first = 0.0
        received = bytearray()
        while b"[DONE]" not in received[-100:]:
            data = await reader.read(1 << 16)
            received += data
            if not data or not received.startswith(b"HTTP/1.1 200") or received.endswith(b"\r\n0\r\n\r\n"):
                break
            if not first and WORD.encode() in received:
                first = time.monotonic()

    if b"[DONE]" not in received[-100:] or received.count(WORD.encode()) != tokens:
        raise ChatError(f"{bytes(received[:200])!r} … {bytes(received[-500:])!r}")

    messages.append({"role": "assistant", "content": WORD * tokens})
    return sent, first or time.monotonic()
