"""Coding agents, which hold conversations through Anthropic's Messages API, and retry as Claude Code does."""

import enum
import http.client
import json
import random
import select
import ssl
import threading
import time
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any

from month import script

ADDRESS = "llm.example"
MODEL = "coder"

MAX_RETRIES = 10
FIRST_BACKOFF_SECONDS = 0.5
MAX_BACKOFF_SECONDS = 32
RETRIED_STATUSES = (408, 409, 429)
# A connection that is silent for this long counts as a failed request. A real agent would hang for ten minutes.
HANG_SECONDS = 120

TURNS_OF_A_CONVERSATION = 25
MAX_PAUSE_SECONDS = 2
WORDS = "let the node return a result if its file has no error and then read the next line from the list".split()
SYSTEM_PROMPT = "You are a coding agent. Work on the task that the last message names."
TOOL = {
    "name": "read_file",
    "description": "Reads a file.",
    "input_schema": {"type": "object", "properties": {"path": {"type": "string"}}, "required": ["path"]},
}

Message = dict[str, Any]


@dataclass
class Workload:
    # Whether the engine follows the script. A real model gets no tools, and any complete answer of it is right.
    is_scripted: bool
    people: int
    # The lengths of a conversation's first message, and of each further one.
    first_bytes: int
    turn_bytes: int
    max_tokens: int


class Outcome(enum.Enum):
    ANSWERED = enum.auto()
    # The answer was complete, but not that of the script.
    WRONG = enum.auto()
    FAILED = enum.auto()


@dataclass
class Request:
    """One turn of a conversation, with all its attempts."""

    person: str
    began: float = field(default_factory=time.monotonic)
    last_output: float = field(default_factory=time.monotonic)
    # The longest time in which the person saw no new output.
    longest_wait: float = 0
    errors: list[str] = field(default_factory=list)
    outcome: Outcome = Outcome.FAILED

    def note_output(self) -> None:
        now = time.monotonic()
        self.longest_wait = max(self.longest_wait, now - self.last_output)
        self.last_output = now


class RetryableError(OSError):
    pass


class FinalError(Exception):
    pass


@dataclass
class Answer:
    text: str = ""
    call_id: str = ""
    arguments: str = ""

    def is_right_for(self, task: str) -> bool:
        has_call = bool(self.arguments) and json.loads(self.arguments) == {"path": script.path_for(task)}
        return has_call and self.text.strip() == script.text_for(task)


def read_answer(response: http.client.HTTPResponse, request: Request) -> Answer:
    answer = Answer()

    for line in response:
        if not line.startswith(b"data: ") or not line.endswith(b"\n"):
            continue
        event = json.loads(line.removeprefix(b"data: "))

        if event["type"] == "error":
            is_final = event["error"]["type"] == "invalid_request_error"
            raise (FinalError if is_final else RetryableError)(json.dumps(event["error"]))
        if event["type"] == "content_block_start":
            answer.call_id = event["content_block"].get("id", answer.call_id)
        if event["type"] == "content_block_delta":
            request.note_output()
            answer.text += event["delta"].get("text", "")
            answer.arguments += event["delta"].get("partial_json", "")
        if event["type"] == "message_stop":
            response.read()
            return answer

    raise RetryableError("the stream has ended early")


class Agent:
    """One person's agent. It appends each request to `finished` when that has ended."""

    def __init__(self, person: str, key: str, tls: ssl.SSLContext, workload: Workload, finished: list[Request]) -> None:
        self.person = person
        self.key = key
        self.workload = workload
        self.finished = finished

        # Agents keep their connection between turns.
        self.connection = http.client.HTTPSConnection(ADDRESS, context=tls, timeout=HANG_SECONDS)
        self.random = random.Random(person)
        self.is_dismissed = threading.Event()
        self.thread = threading.Thread(target=self.work, daemon=True)

    def drop_closed_connection(self) -> None:
        """An HTTP library notices that the server has closed an idle connection, and opens a new one."""
        if self.connection.sock and select.select([self.connection.sock], [], [], 0)[0]:
            self.connection.close()

    def attempt(self, messages: list[Message], request: Request) -> Answer:
        body = {"model": MODEL, "system": SYSTEM_PROMPT, "messages": messages, "max_tokens": self.workload.max_tokens}
        tools = {"tools": [TOOL]} if self.workload.is_scripted else {}
        headers = {"x-api-key": self.key, "anthropic-version": "2023-06-01", "content-type": "application/json"}
        self.drop_closed_connection()
        self.connection.request("POST", "/v1/messages", json.dumps(body | tools | {"stream": True}), headers)

        with closing(self.connection.getresponse()) as response:
            if response.status == http.HTTPStatus.OK:
                return read_answer(response, request)

            is_retried = response.status in RETRIED_STATUSES or response.status >= http.HTTPStatus.INTERNAL_SERVER_ERROR
            raise (RetryableError if is_retried else FinalError)(f"{response.status} {response.read().decode()}")

    def send(self, messages: list[Message], request: Request) -> Answer | None:
        for retries in range(MAX_RETRIES + 1):
            try:
                return self.attempt(messages, request)
            except (FinalError, OSError, http.client.HTTPException) as error:
                request.errors.append(f"{type(error).__name__}: {error}")
                self.connection.close()
                if isinstance(error, FinalError | TimeoutError):
                    return None

            time.sleep(min(FIRST_BACKOFF_SECONDS * 2**retries, MAX_BACKOFF_SECONDS))
        return None

    def take_turn(self, messages: list[Message], task: str) -> Answer | None:
        """Returns the answer if it is right."""
        request = Request(self.person)
        answer = self.send(messages, request)

        if answer:
            is_right = answer.is_right_for(task) if self.workload.is_scripted else True
            request.outcome = Outcome.ANSWERED if is_right else Outcome.WRONG
            if not is_right:
                request.errors.append(f"task {task} got {answer}")

        self.finished.append(request)
        return answer if request.outcome == Outcome.ANSWERED else None

    def new_task(self, length: int) -> tuple[str, str]:
        """Returns the name of a task, and a text of about this many bytes that ends with it."""
        task = f"{self.random.getrandbits(32):08x}"
        text = " ".join(self.random.choices(WORDS, k=length // 4))
        return task, f"{text}\nTask {task}."

    def hold_conversation(self) -> None:
        task, text = self.new_task(self.workload.first_bytes)
        messages: list[Message] = [{"role": "user", "content": text}]

        for _ in range(TURNS_OF_A_CONVERSATION):
            if self.is_dismissed.wait(self.random.uniform(0, MAX_PAUSE_SECONDS)):
                return

            # After a wrong answer or an error, the person asks again.
            answer = self.take_turn(messages, task)
            if answer:
                task, text = self.new_task(self.workload.turn_bytes)
                messages += next_messages(answer, text)

    def work(self) -> None:
        while not self.is_dismissed.is_set():
            self.hold_conversation()

    def dismiss(self) -> None:
        self.is_dismissed.set()
        self.thread.join()


def next_messages(answer: Answer, text: str) -> list[Message]:
    """Returns an answer as a message, and the reply to it: the result of its call, or else the person's."""
    if not answer.call_id:
        return [{"role": "assistant", "content": answer.text or "Done."}, {"role": "user", "content": text}]

    call = {"type": "tool_use", "id": answer.call_id, "name": TOOL["name"], "input": json.loads(answer.arguments)}
    result = {"type": "tool_result", "tool_use_id": answer.call_id, "content": text}
    return [
        {"role": "assistant", "content": [{"type": "text", "text": answer.text}, call]},
        {"role": "user", "content": [result]},
    ]
