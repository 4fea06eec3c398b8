#!/usr/bin/env bash
# protect_kernel_settings.sh: makes the kernel's settings read-only in the caller's mount namespace, which must have its own /run.
#
# The kubelet and Docker insist on changing some of them for the whole kernel, so they get files in their place.
set -euo pipefail

for name in fs kernel vm; do mount --bind -o ro /proc/sys/$name /proc/sys/$name; done

for name in kernel/{panic,panic_on_oops,keys/root_maxbytes,keys/root_maxkeys} vm/{overcommit_memory,panic_on_oom}; do
  [[ -e /proc/sys/$name ]] || continue
  cat /proc/sys/$name >"/run/${name//\//-}"
  mount --bind "/run/${name//\//-}" /proc/sys/$name
done
