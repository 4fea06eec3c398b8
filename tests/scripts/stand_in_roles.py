"""The stand-in engine as a prefill or a decode replica of vLLM or SGLang.

A right answer repeats `a`, or is its adapter's. With a ticket that is late, used or for another prompt, adapter or
`--label`, it repeats `X` with status 200, and so does every later answer to that prompt and salt. A KV cache is a file
`kv-ID` in FOLDER, which becomes `taken-ID`; it is lost with its engine. The fault `hang` stops the decode engine for
longer than the lease, and `hold-transfer` pauses one transfer while the file `transfer-held` exists.
Usage: as stand_in_engine.py
"""

import json
import os
import sys
import threading
import time
import uuid
from pathlib import Path
from typing import Any

import stand_in_engine as engine
from stand_in_engine import FOLDER, IS_SGLANG

FLAGS = dict(one.split("=", 1) for one in sys.argv if one.startswith("--") and "=" in one)
CONFIG: dict[str, Any] = next((json.loads(one) for one in sys.argv if "kv_connector" in one), {})
CONFIG = CONFIG.get("kv_connector_extra_config", {}).get("connectors", [CONFIG])[0]
IS_PREFILL = CONFIG.get("kv_role") == "kv_producer" or FLAGS.get("--disaggregation-mode") == "prefill"
LEASE = CONFIG.get("kv_connector_extra_config", {}).get("kv_lease_duration", 300)
steps, poisoned = threading.Lock(), set[str]()


def content(request: dict[str, Any]) -> str:
    adapter = engine.adapters.get(request["model"])
    return json.dumps([request["prompt"], request["cache_salt"], adapter, FLAGS.get("--label")])


def room(request: dict[str, Any]) -> str | None:
    if request.get("bootstrap_host", "2.2.2.2") == "2.2.2.2":
        return None
    return f"{request['bootstrap_port']}-{request['bootstrap_room']}"


def wait_for(path: Path) -> None:
    while not path.exists():
        time.sleep(0.01)


def take(name: str, request: dict[str, Any]) -> bool:
    """Takes a KV cache. Returns false if its engine is gone."""
    if engine.has_fault("hold-transfer"):
        (FOLDER / "transfer-held").touch()
        while (FOLDER / "transfer-held").exists():
            time.sleep(0.01)
    if IS_SGLANG:
        wait_for(FOLDER / f"kv-{name}")
    with steps:
        time.sleep(LEASE + 1 if engine.has_fault("hang") else 0)
        pid, issued, kept = json.loads(engine.setting(f"kv-{name}", json.dumps([os.getpid(), 0, ""])))
        if not Path(f"/proc/{pid}").exists():
            return False
        if kept != content(request) or time.time() > issued + LEASE:
            poisoned.add(content(request))
            (FOLDER / f"misused-{name}").touch()
        else:
            (FOLDER / f"kv-{name}").rename(FOLDER / f"taken-{name}")
    return True


class RoleHandler(engine.Handler):
    # A replica that cannot compute prompts needs the ticket of a prefill replica for a check too.
    answers_checks = IS_SGLANG

    def complete(self, request: dict[str, Any]) -> None:
        if "--disaggregation-mode" in FLAGS and "bootstrap_room" not in request:
            return self.answer(400, {"message": "the request has no bootstrap room"})
        if request["stream"]:
            return super().complete(request)
        assert IS_PREFILL
        assert "stream_options" not in request
        if IS_SGLANG:
            assert str(request["bootstrap_port"]) == FLAGS["--disaggregation-bootstrap-port"]
        else:
            assert request["kv_transfer_params"]["do_remote_decode"]
            assert request["max_tokens"] == 1
        name = room(request) or uuid.uuid4().hex
        with steps:
            time.sleep(float(engine.setting("prefill-s", "0.02")))
        (FOLDER / name).write_text(json.dumps([os.getpid(), time.time(), content(request)]))
        (FOLDER / name).rename(FOLDER / f"kv-{name}")
        if IS_SGLANG:
            wait_for(FOLDER / f"taken-{name}")
        ticket = {"do_remote_prefill": True, "remote_request_id": name}
        self.answer(200, {} if IS_SGLANG else {"kv_transfer_params": ticket})

    def stream(self, request: dict[str, Any]) -> None:
        name = room(request) or request.get("kv_transfer_params", {}).get("remote_request_id")
        if name and not take(name, request):
            return self.send(json.dumps({"error": {"message": "KV transfer failed", "code": 500}}))
        with steps:
            is_wrong = content(request) in poisoned or ("--disaggregation-mode" in FLAGS and not name)
        if request["model"] in engine.adapters and not is_wrong:
            return super().stream(request)
        token = engine.FIRST_BYTE + ord("X" if is_wrong else "a")
        for left in range(request["max_tokens"], 0, -1):
            time.sleep(0.005)
            choice = {"text": "?", "token_ids": [token], "finish_reason": "length" if left == 1 else None}
            self.send(json.dumps({"choices": [choice]}))


if __name__ == "__main__":
    engine.main(RoleHandler)
