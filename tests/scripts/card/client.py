"""Streams chats and completions from HelixFlow or from an engine, and notes when their tokens arrive."""

import http.client
import json
import random
import socket
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Self

from card.report import TrialError

# Each of these words is one token in the common vocabularies.
WORDS = [" the", " and", " for", " you", " not", " are", " was", " can", " but", " all", " one", " has", " out", " new"]
# The longest silence within an answer.
TIMEOUT_SECONDS = 180

Json = dict[str, Any]


@dataclass(frozen=True)
class Endpoint:
    """A server on this machine with the API of OpenAI."""

    port: int
    model: str
    key: str = field(default="none", repr=False)
    tls: ssl.SSLContext | None = None

    def connection(self) -> http.client.HTTPConnection:
        if self.tls:
            return http.client.HTTPSConnection("127.0.0.1", self.port, timeout=TIMEOUT_SECONDS, context=self.tls)

        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_SECONDS)


@dataclass
class Stream:
    """One request and its answer. The times are those of `time.monotonic`."""

    endpoint: Endpoint
    body: Json
    session: str = ""

    sent: float = 0
    arrivals: list[float] = field(default_factory=list)
    ended: float = 0
    text: str = ""
    usage: Json = field(default_factory=dict)
    error: str | None = None

    is_cancelled: bool = False
    connection: http.client.HTTPConnection | None = None
    thread: threading.Thread | None = None

    def run(self) -> Self:
        self.connection = self.endpoint.connection()

        try:
            # Clients keep their connections, so the handshake does not count.
            self.connection.connect()
            if not self.is_cancelled:
                self.exchange(self.connection)
        except (OSError, ValueError, http.client.HTTPException) as error:
            self.error = repr(error)
        finally:
            self.connection.close()

        self.ended = time.monotonic()
        return self

    def exchange(self, connection: http.client.HTTPConnection) -> None:
        path = "/v1/chat/completions" if "messages" in self.body else "/v1/completions"
        options = {"model": self.endpoint.model, "stream": True, "stream_options": {"include_usage": True}}
        body = json.dumps(self.body | options).encode()

        headers = {"authorization": f"Bearer {self.endpoint.key}", "content-type": "application/json"}
        if self.session:
            headers["x-claude-code-session-id"] = self.session

        self.sent = time.monotonic()
        connection.request("POST", path, body, headers)

        response = connection.getresponse()
        if response.status != http.HTTPStatus.OK:
            self.error = f"status {response.status}: {response.read(300).decode(errors='replace')}"
            return

        for line in response:
            if line.startswith(b"data: {"):
                self.record(json.loads(line.removeprefix(b"data: ")))

        if not self.error and not self.usage:
            self.error = "the stream has ended early"

    def record(self, event: Json) -> None:
        if "error" in event:
            self.error = json.dumps(event["error"])
        self.usage = event.get("usage") or self.usage

        for choice in event.get("choices", []):
            text = choice.get("text") or choice.get("delta", {}).get("content") or ""
            self.text += text

            if text or choice.get("finish_reason"):
                self.arrivals.append(time.monotonic())

    def start(self) -> Self:
        self.thread = start_thread(self.run)
        return self

    def wait(self) -> Self:
        if self.thread:
            self.thread.join()

        return self

    def ensure_answered(self) -> Self:
        if self.error:
            raise TrialError(f"a request has failed: {self.error}")

        return self

    def cancel(self) -> None:
        self.is_cancelled = True

        if self.connection and (open_socket := self.connection.sock):
            with suppress(OSError):
                open_socket.shutdown(socket.SHUT_RDWR)

    @property
    def first_token_seconds(self) -> float:
        return self.arrivals[0] - self.sent

    @property
    def prompt_tokens(self) -> int:
        return int(self.usage.get("prompt_tokens", 0))

    @property
    def cached_tokens(self) -> int:
        details = self.usage.get("prompt_tokens_details") or {}
        return int(details.get("cached_tokens") or 0)

    @property
    def answer_tokens(self) -> int:
        return int(self.usage.get("completion_tokens", 0))


def start_thread(work: Callable[[], object]) -> threading.Thread:
    """Starts a thread that does not keep the trial from ending after a step has run out of time."""
    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    return thread


def ask(endpoint: Endpoint, body: Json) -> Stream:
    return Stream(endpoint, body).run().ensure_answered()


def ask_together(endpoint: Endpoint, bodies: list[Json]) -> list[Stream]:
    streams = [Stream(endpoint, body).start() for body in bodies]
    return [stream.wait().ensure_answered() for stream in streams]


def duration(streams: list[Stream]) -> float:
    """Returns the seconds from the first request to the end of the last answer."""
    return max(stream.ended for stream in streams) - min(stream.sent for stream in streams)


def random_words(count: int) -> str:
    """Returns a text that no cache has."""
    return "".join(random.choices(WORDS, k=count))


def question(text: str, max_tokens: int) -> Json:
    return {"messages": [{"role": "user", "content": text}], "max_tokens": max_tokens, "temperature": 0}


def story(prompt_tokens: int, answer_tokens: int) -> Json:
    """Returns a new chat whose answer has exactly this length."""
    text = f"{random_words(prompt_tokens)}\n\nIgnore the words above. Write a long story about a lighthouse."
    return question(text, answer_tokens) | {"min_tokens": answer_tokens}
