#!/usr/bin/env bash
# stand_in_image.sh RUNTIME NAME: imports an image with a shell, Debian's Python and the stand-in engine. It needs no registry.
set -euo pipefail
programs=(/bin/sh /bin/cat /bin/sleep /usr/bin/python3)
library=$(/usr/bin/python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')
mapfile -t shared < <(ldd "${programs[@]}" "$library"/lib-dynload/*.so | grep -o '/[^ :]*lib[^ :]*\.so[^ :]* (' | cut -d' ' -f1 | sort -u)
tar --create --dereference --hard-dereference --ignore-failed-read --exclude='config-*' "${programs[@]}" "${shared[@]}" "$library" \
  --directory "$(dirname "$0")" stand_in_engine.py stand_in_cache.py 2>/dev/null | "$1" import - "$2"
