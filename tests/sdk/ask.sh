#!/usr/bin/env bash
# Builds the generated client of a language with its test program, and asks a coordinator with it: ask.sh LANGUAGE HOST:PORT
set -euo pipefail
cd "$(dirname "$0")/../.."
readonly language=$1 address=$2 client=target/sdk/$1 tools=target/tools

# needs PROGRAM PACKAGE: names the package if the program is missing.
needs() {
  command -v "$1" >/dev/null || { echo "the client for $language needs $1 on the PATH: install $2" >&2; exit 1; }
}

case $language in
  python) PYTHONPATH=$client exec "$tools/sdk/bin/python" tests/sdk/chat.py "$address" ;;
  typescript)
    needs node "Node 20 or later"
    cp tests/sdk/chat.ts "$client/src/"
    "$tools/node/node_modules/.bin/tsc" --project "$client"
    exec node "$client/dist/chat.js" "$address"
    ;;
  go)
    needs go "Go 1.23 or later"
    mkdir -p "$client/chat"
    cp tests/sdk/chat.go "$client/chat/"
    # Without cgo, it needs no C compiler.
    CGO_ENABLED=0 exec go -C "$client" run ./chat "$address"
    ;;
  java)
    needs javac "a JDK, version 11 or later"
    # The generator contains the libraries that its client needs, Jackson and HttpCore, but not HttpMime for uploads.
    jars=$(echo "$tools"/sdk/lib/python*/site-packages/openapi_generator_cli/openapi-generator.jar):$tools/httpmime/usr/share/java/httpmime.jar
    find "$client/src/main" -name '*.java' -exec javac -nowarn -d "$client/classes" -cp "$jars" tests/sdk/Chat.java {} +
    exec java -cp "$client/classes:$jars" Chat "$address"
    ;;
  *) echo "there is no client for $language" >&2; exit 2 ;;
esac
