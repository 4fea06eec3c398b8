#!/usr/bin/env bash
# make_artifacts.sh BINARY FOLDER: adds the archive, the wheel, the chart and the install script to a release's folder, and lists its checksums.
set -euo pipefail
binary=$(realpath "$1") out=$(realpath "$2") work=$(mktemp -d) architecture=$(uname -m)
trap 'rm -rf "$work"' EXIT
cd "$(dirname "$0")/../.."
read -r _ version _ < <("$binary" --version)

# The wheel's tag, the package and the install script all promise this version.
newest=$(objdump --dynamic-syms "$binary" | grep -o 'GLIBC_[0-9.]*' | sort --version-sort | tail -n 1)
if [ "$(printf '%s\n' "$newest" GLIBC_2.28 | sort --version-sort | tail -n 1)" != GLIBC_2.28 ]; then
  echo "$binary needs $newest, but a release may need only GLIBC_2.28: build it with make artifacts" >&2
  exit 1
fi
echo "the newest symbol of the binary is from $newest"

# The archive's name has no version, so that one URL always leads to the latest release.
install -m 755 "$binary" "$work/helixflow"
cp LICENSE README.md "$work"
tar --create --gzip --owner=0 --group=0 --file "$out/helixflow-$architecture-linux.tar.gz" --directory "$work" helixflow LICENSE README.md

contents=$work/wheel/helixflow-$version
install -D "$binary" "$contents.data/scripts/helixflow"
install -D -m 644 LICENSE "$contents.dist-info/licenses/LICENSE"
cat - README.md >"$contents.dist-info/METADATA" <<TEXT
Metadata-Version: 2.4
Name: helixflow
Version: $version
Summary: Turns a fleet of GPU machines into one inference service
License-Expression: Apache-2.0
License-File: LICENSE
Description-Content-Type: text/markdown

TEXT
cat >"$contents.dist-info/WHEEL" <<TEXT
Wheel-Version: 1.0
Generator: helixflow
Root-Is-Purelib: false
Tag: py3-none-manylinux_2_28_$architecture
TEXT
wheel pack --dest-dir "$out" "$work/wheel"

helm package --destination "$out" cluster-configs/kubernetes/chart
sed "s|{HELIXFLOW_RELEASE:-}|{HELIXFLOW_RELEASE:-${RELEASE_URL:-}}|" install.sh >"$out/install.sh"
chmod +x "$out/install.sh"
(cd "$out" && sha256sum -- helixflow* install.sh >SHA256SUMS)
