#!/usr/bin/env bash
# unpack_debian.sh TOOLS FOLDER download|install PACKAGE…: unpacks Debian packages into FOLDER, with `install` also those of their
# dependencies that this machine lacks. It keeps its own package lists in TOOLS, so it needs no root, and it starts no service.
set -euo pipefail
lists=$1/apt-lists folder=$2 mode=$3
shift 3
command -v apt-get >/dev/null || { echo "$* cannot be fetched without apt-get: install it on this machine"; exit 1; }

rm -rf "$folder"
mkdir -p "$lists/partial" "$folder/partial"
apt=(apt-get -qq -o "Dir::State::Lists=$lists" -o "Dir::Cache=$lists" -o "Dir::Cache::Archives=$folder" -o Debug::NoLocking=1
  -o "APT::Sandbox::User=$(id -un)")
# A source that cannot be reached matters only if a package is missing.
[ -n "$(find "$lists" -name updated -mmin -60)" ] || { "${apt[@]}" update && touch "$lists/updated"; } || true
cd "$folder"
if [ "$mode" = install ]; then
  "${apt[@]}" install --yes --download-only --reinstall --no-install-recommends "$@"
else
  "${apt[@]}" download "$@"
fi
for package in *.deb; do dpkg-deb --extract "$package" .; done
