"""A stand-in for the Hugging Face hub that serves one folder, and limits the rate of each connection."""

import hashlib
import json
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

COMMIT = "1" * 40
BLOCK = 1 << 20


def describe(path: Path) -> dict[str, Any]:
    with path.open("rb") as file:
        sha256, size = hashlib.file_digest(file, "sha256").hexdigest(), path.stat().st_size
    lfs = {"oid": sha256, "size": size, "pointerSize": 134}
    return {"type": "file", "path": path.name, "size": size, "oid": sha256[:40], "lfs": lfs}


class LimitedHub(ThreadingHTTPServer):
    request_queue_size = 1024

    def __init__(self, folder: Path, bytes_per_second: float) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.folder, self.rate, self.url = folder, bytes_per_second, f"http://127.0.0.1:{self.server_port}"
        self.files = {path.name: describe(path) for path in folder.iterdir()}
        # The size of each block that was sent.
        self.sent = list[int]()
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: LimitedHub

    def log_message(self, format: str, *args: Any) -> None:
        """Logs nothing."""

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()

    def begin(self, status: int, headers: dict[str, Any]) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, str(value))
        self.end_headers()

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_GET(self) -> None:
        files = self.server.files
        if entry := files.get(self.path.rsplit("/", 1)[-1]):
            return self.send_file(entry)
        model = {"id": "acme/large", "sha": COMMIT, "siblings": [{"rfilename": name} for name in files]}
        body = json.dumps(list(files.values()) if "/tree/" in self.path else model).encode()
        self.begin(200, {"Content-Length": len(body)})
        self.wfile.write(body)

    def send_file(self, entry: dict[str, Any]) -> None:
        first, last = self.headers.get("Range", "bytes=0-").removeprefix("bytes=").split("-")
        start, end = int(first), min(int(last or entry["size"]) + 1, entry["size"])
        headers = {"Content-Length": end - start, "ETag": entry["lfs"]["oid"], "X-Repo-Commit": COMMIT}
        if "Range" in self.headers:
            headers["Content-Range"] = f"bytes {start}-{end - 1}/{entry['size']}"
        self.begin(206 if "Range" in self.headers else 200, headers)
        began = time.monotonic()
        with (self.server.folder / entry["path"]).open("rb") as file:
            for offset in range(start, end if self.command == "GET" else start, BLOCK):
                count = min(BLOCK, end - offset)
                time.sleep(max(0, began + (offset + count - start) / self.server.rate - time.monotonic()))
                self.server.sent.append(self.connection.sendfile(file, offset, count))
