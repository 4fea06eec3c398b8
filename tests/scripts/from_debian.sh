#!/usr/bin/env bash
# from_debian.sh TOOLS PACKAGE PROGRAM…: puts programs into TOOLS/bin: those of this machine, or else those of a Debian package.
set -euo pipefail
shopt -s nullglob
tools=$1 package=$2
shift 2
bin=$tools/bin root=$tools/debian/$package
mkdir -p "$bin"
(cd "$bin" && rm -f "$@")

# locate ROOT PROGRAM [FOLDERS]: prints the path of a program. PostgreSQL's are not on the PATH.
locate() {
  local folders=("$1"/usr/lib/postgresql/*/bin "$1"/{usr/,}{bin,sbin})
  PATH=$(IFS=:; echo "${folders[*]}")${3:+:$3} type -P "$2"
}

if locate "" "${!#}" "$PATH" >/dev/null; then
  for program; do ln -s "$(locate "" "$program" "$PATH")" "$bin/$program"; done
  exit
fi
"$(dirname "$0")/unpack_debian.sh" "$tools" "$root" install "$package"
libraries=("$root"/{usr/,}lib/*-linux-gnu{,/systemd} "$root"/{usr/,}lib/systemd)
for program; do
  path=$(locate "$root" "$program")
  printf '#!/bin/sh\nLD_LIBRARY_PATH="%s" exec "%s" "$@"\n' "$(IFS=:; echo "${libraries[*]}")" "$path" >"$bin/$program"
  chmod +x "$bin/$program"
done
