#!/usr/bin/env bash
# verify_artifacts.sh FOLDER MODEL: installs a release's wheel with pip and with uv, and its archive with the script, outside the checkout.
# Each installation must answer a question.
set -euo pipefail
release=$(realpath "$1") model=$(realpath "$2") ask=$(realpath "$(dirname "$0")/ask_local_cluster.sh") work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
(cd "$release" && sha256sum --check --strict SHA256SUMS)
helm template --set region=a,image.repository=helixflow "$release"/helixflow-*.tgz >/dev/null
cd "$work"

python3 -m venv pip
pip/bin/pip install --quiet --disable-pip-version-check --no-index --find-links "$release" helixflow
UV_TOOL_DIR=$work/tools UV_TOOL_BIN_DIR=$work/uv/bin uv tool install --offline --no-cache --python pip/bin/python "$release"/*.whl
"$release/install.sh" --from "$release" --to "$work/script/bin"
for way in pip uv script; do
  "$ask" "$work/$way/bin/helixflow" "$model"
  echo "the installation by $way answers"
done
