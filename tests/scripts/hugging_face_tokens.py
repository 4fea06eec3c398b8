"""Prints the token ids that the Python package `tokenizers` gives each text: with special tokens, and without.

python hugging_face_tokens.py OWNER/NAME TOKENIZER.json TEXTS.json

The file TOKENIZER.json is downloaded from the repository unless it exists.
"""

import json
import os
import sys
import urllib.request
from pathlib import Path

from tokenizers import Tokenizer

TIMEOUT_SECONDS = 120


def main(repository: str, file: Path, texts: Path) -> None:
    if not file.exists():
        hub = os.environ.get("HF_ENDPOINT") or "https://huggingface.co"
        url, partial = f"{hub}/{repository}/resolve/main/tokenizer.json", file.with_suffix(".partial")
        with urllib.request.urlopen(url, timeout=TIMEOUT_SECONDS) as response:
            partial.write_bytes(response.read())
        partial.rename(file)
    tokenizer = Tokenizer.from_file(str(file))
    ids = [
        [tokenizer.encode(text, add_special_tokens=adds).ids for adds in (True, False)]
        for text in json.loads(texts.read_text(encoding="utf-8"))
    ]
    json.dump(ids, sys.stdout)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3]))
