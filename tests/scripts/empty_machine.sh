#!/usr/bin/env bash
# empty_machine.sh FOLDER COMMAND…: runs a command on a machine without HelixFlow, whose /etc, /usr/local and /var/lib persist in FOLDER.
#
# The programs of systemd only note their arguments in FOLDER/systemd.log. Programs in FOLDER/local/sbin hide those of this machine.
set -euo pipefail
if [[ $1 != --inside ]]; then
  exec unshare --mount "$0" --inside "$@"
fi
folder=$2
shift 2
mkdir -p "$folder"/{etc,lib,local/sbin}
if [[ ! -e $folder/etc/passwd ]]; then
  cp -rP /etc/. "$folder/etc"
  rm -rf "$folder"/etc/{helixflow,systemd}
fi
for name in systemctl systemd-sysusers systemd-tmpfiles; do
  printf '#!/bin/sh\necho %s "$@" >>%q\n' $name "$folder/systemd.log" >"$folder/local/sbin/$name"
  chmod +x "$folder/local/sbin/$name"
done
mount --bind "$folder/etc" /etc
mount --bind "$folder/local" /usr/local
mount --bind "$folder/lib" /var/lib
PATH=/usr/local/sbin:/usr/local/bin:$PATH exec "$@"
