"""Downloads the source archive of a release of vLLM from the package index. Usage: vllm_source.py VERSION FILE"""

import os
import re
import sys
import urllib.parse
import urllib.request
from pathlib import Path

TIMEOUT_S = 300


def download(version: str, archive: Path) -> None:
    """pip would build the archive to read its metadata, so this asks the index itself."""
    page = os.environ.get("PIP_INDEX_URL", "https://pypi.org/simple").rstrip("/") + "/vllm/"
    with urllib.request.urlopen(page, timeout=TIMEOUT_S) as answer:
        link = re.search(rf'href="([^"#]*vllm-{re.escape(version)}\.tar\.gz)', answer.read().decode())
    if link is None:
        sys.exit(f"the package index has no source archive of vLLM {version}")

    with urllib.request.urlopen(urllib.parse.urljoin(page, link[1]), timeout=TIMEOUT_S) as answer:
        content = answer.read()
    archive.parent.mkdir(parents=True, exist_ok=True)
    archive.write_bytes(content)


if __name__ == "__main__":
    download(sys.argv[1], Path(sys.argv[2]))
