#!/bin/sh
# Installs the binary `helixflow` from a release or a mirror of one, after verifying its checksum.
set -eu

# The release workflow puts its own address here.
from=${HELIXFLOW_RELEASE:-}
to='' expected=''

usage() {
  cat <<TEXT
Usage: install.sh [--from URL|FOLDER] [--to FOLDER] [--sha256 HASH]

  --from    The place of the release's files [default: HELIXFLOW_RELEASE, else the release that this script is from]
  --to      The folder for the binary [default: /usr/local/bin for root, else ~/.local/bin]
  --sha256  The archive's checksum, for a mirror that you do not trust [default: that in SHA256SUMS beside the archive]
TEXT
}

fail() {
  printf 'install.sh: %s\n' "$1" >&2
  exit "${2:-1}"
}

# fetch NAME: copies a file of the release into the temporary folder.
fetch() {
  case $from in
    http://* | https://*)
      if command -v curl >/dev/null; then
        curl --fail --location --silent --show-error --retry 3 --connect-timeout 20 --speed-time 60 --output "$work/$1" "$from/$1"
      elif command -v wget >/dev/null; then
        wget --quiet --tries 3 --timeout 60 --output-document "$work/$1" "$from/$1"
      else
        fail "neither curl nor wget is installed: install one, or name a folder with --from"
      fi
      ;;
    *) cp -- "$from/$1" "$work/$1" ;;
  esac || fail "$from has no $1, or cannot be reached: check --from"
}

check_machine() {
  architecture=$(uname -m)
  case $(uname -s)-$architecture in
    Linux-x86_64 | Linux-aarch64) ;;
    *) fail "there is no binary for $(uname -s) on $architecture, only for Linux on x86_64 and aarch64" ;;
  esac
  glibc=$(getconf GNU_LIBC_VERSION 2>/dev/null) || fail "this machine has no glibc: use the container image, or build from the source"
  [ "$(printf '%s\n' "glibc 2.28" "$glibc" | sort -V | head -n 1)" = "glibc 2.28" ] ||
    fail "this machine has $glibc, but the binary needs 2.28 or later: use the container image, or build from the source"
}

main() {
  while [ $# -gt 0 ]; do
    case $1 in
      -h | --help) usage && exit ;;
      --from=* | --to=* | --sha256=*) option=${1%%=*} value=${1#*=} ;;
      --from | --to | --sha256) [ $# -gt 1 ] || fail "$1 needs a value" 2; option=$1 value=$2; shift ;;
      *) fail "unknown argument $1: see --help" 2 ;;
    esac
    case $option in
      --from) from=$value ;;
      --to) to=$value ;;
      *) expected=${value:?--sha256 is empty} ;;
    esac
    shift
  done
  [ -n "$from" ] || fail "name the URL or the folder of a release with --from" 2
  if [ -z "$to" ]; then
    if [ "$(id -u)" = 0 ]; then to=/usr/local/bin; else to=$HOME/.local/bin; fi
  fi
  check_machine
  from=${from%/} archive=helixflow-$architecture-linux.tar.gz work=$(mktemp -d) new=$to/.helixflow.$$
  trap 'rm -rf "$work" "$new"' EXIT
  trap 'exit 130' INT TERM

  if [ -z "$expected" ]; then
    fetch SHA256SUMS
    expected=$(tr -d '\r' <"$work/SHA256SUMS" | awk -v name="$archive" '$2 == name || $2 == "*" name { print $1; exit }')
    [ -n "$expected" ] || fail "the release at $from has no binary for $architecture"
  fi
  fetch "$archive"
  actual=$(sha256sum <"$work/$archive" | cut -d ' ' -f 1)
  [ "$actual" = "$(printf %s "$expected" | tr A-F a-f)" ] ||
    fail "$archive has the checksum $actual instead of $expected, so nothing was installed: try again, or use another mirror"

  tar -xzf "$work/$archive" -C "$work" helixflow
  { mkdir -p "$to" && install -m 755 "$work/helixflow" "$new"; } || fail "$to cannot be written: run as root, or name another folder with --to"
  version=$("$new" --version) || fail "the binary does not run on this machine, so nothing was installed"
  # A rename also replaces a binary that is running.
  mv -f "$new" "$to/helixflow"
  echo "$version is installed in $to"
  case :$PATH: in
    *":$to:"*) ;;
    *) echo "Add $to to your PATH." ;;
  esac
}

# Nothing runs unless the whole script has arrived.
main "$@"
