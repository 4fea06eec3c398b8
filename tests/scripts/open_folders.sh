#!/usr/bin/env bash
# open_folders.sh PATH… -- COMMAND…: runs a command for which every user reaches these paths, such as a Python in root's home directory.
#
# It changes no permission. In a mount namespace of its own, each closed folder above a path is replaced by an open one with the same folders.
set -euo pipefail

if [ -z "${FOLDERS_ARE_PRIVATE:-}" ]; then
  FOLDERS_ARE_PRIVATE=1 exec unshare --mount "$0" "$@"
fi

open_folder() {
  local folder=$1 entry
  cd "$folder"

  # The working directory is still the folder that the mount hides.
  mount -t tmpfs -o mode=755 tmpfs "$folder"
  for entry in * .[!.]*; do
    if [ -d "$entry" ]; then
      mkdir "$folder/$entry"
      mount --no-canonicalize --rbind "./$entry" "$folder/$entry"
    fi
  done
  cd /
}

while [ "$1" != -- ]; do
  folder=$(realpath "$1")
  while folder=$(dirname "$folder") && [ "$folder" != / ]; do
    [ -n "$(find "$folder" -maxdepth 0 -perm -o=x)" ] || open_folder "$folder"
  done
  shift
done

shift
exec "$@"
