"""llama.cpp's HTTP server from the pinned wheel, as a program: MODEL PORT SEQUENCES KV_TOKENS THREADS [embeddings]."""

import os
import signal
import sys

import xllamacpp


def main() -> None:
    model, port, sequences, kv_tokens, threads, *kind = sys.argv[1:]
    options = xllamacpp.CommonParams()
    options.model.path = model
    options.hostnames, options.port = ["127.0.0.1"], int(port)
    options.n_parallel, options.n_ctx = int(sequences), int(kv_tokens)
    options.cpuparams.n_threads = options.cpuparams_batch.n_threads = int(threads)
    options.embedding = kind == ["embeddings"]
    # llama-server reads this variable while it parses its command line, which the wheel skips.
    options.api_keys = os.environ.get("LLAMA_API_KEY", "").split()
    # The server stops when it is collected.
    _server = xllamacpp.Server(options)
    signal.pause()


if __name__ == "__main__":
    main()
