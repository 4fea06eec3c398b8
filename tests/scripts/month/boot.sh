#!/usr/bin/env bash
# boot.sh NAME DISK PYTHON: boots a machine of the month, as the first process of new namespaces.
#
# The folder DISK has all that outlasts a reboot. The caller plugs in the network card eth0. The engines' user can run PYTHON.
set -euo pipefail
name=$1 disk=$2 python=$3
scripts=$(realpath "$(dirname "$0")/..")

for folder in etc usr; do
  mkdir -p "$disk"/$folder "$disk"/staging/$folder
  mount -t overlay overlay -o "lowerdir=/$folder,upperdir=$disk/$folder,workdir=$disk/staging/$folder" /$folder
done
for folder in /var/lib /var/log; do
  mkdir -p "$disk$folder"
  mount --bind "$disk$folder" $folder
done
mount -t tmpfs -o mode=755 run /run
mount -t tmpfs shm /dev/shm
"$scripts"/protect_kernel_settings.sh

# A node forgets the faults of its GPUs when the boot id changes.
cat /proc/sys/kernel/random/uuid >/run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id

# stand_in PROGRAM LINE: replaces a program with one line of shell. The real systemd must never run here.
stand_in() {
  rm -f "/usr/bin/$1"
  printf '#!/bin/sh\n%s\n' "$2" >"/usr/bin/$1"
  chmod +x "/usr/bin/$1"
}
stand_in systemctl "exec /usr/bin/python3 -B $scripts/month/services.py \"\$@\""
stand_in systemd-sysusers 'id helixflow-engine >/dev/null 2>&1 || useradd --system --no-log-init helixflow-engine'
stand_in systemd-tmpfiles 'mkdir -p /etc/helixflow /var/lib/helixflow'
# Docker accepts --gpus only with NVIDIA's hook.
stand_in nvidia-container-runtime-hook 'cat >/dev/null'
mkdir -p /run/systemd/system /var/lib/root

hostname "$name"
until ip link show eth0 &>/dev/null; do sleep 0.05; done
ip address add "10.0.0.${name#gpu-}/24" dev eth0
ip link set lo up
ip link set eth0 up

containerd &>>/var/log/containerd.log &
until [[ -S /run/containerd/containerd.sock ]]; do sleep 0.1; done
dockerd --insecure-registry=registry.example:5000 &>>/var/log/dockerd.log &
until docker version &>/dev/null; do sleep 0.2; done

exec "$scripts"/open_folders.sh "$scripts" "$python" -- /usr/bin/python3 -B "$scripts"/month/services.py init
