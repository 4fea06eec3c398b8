#!/usr/bin/env bash
# ask_local_cluster.sh BINARY MODEL: starts a local cluster with an installed binary, and expects the right answer to a question.
set -euo pipefail
binary=$1 data=$(mktemp -d)
"$binary" up --no-example --port 0 --data-dir "$data" --model "$2" &
up=$!
trap 'kill -TERM $up && wait $up; rm -rf "$data"' EXIT
for _ in $(seq 180); do
  [ -e "$data/cluster.json" ] && break
  kill -0 $up
  sleep 1
done
"$binary" chat --data-dir "$data" --temperature 0 "What color is the sky?" | grep blue
