#!/usr/bin/env bash
# Boots a disposable Debian in QEMU, without a network, and runs systemd_guest.sh in it. As root, with debootstrap and QEMU:
# verify_systemd.sh PACKAGE.deb FOLDER SUITE
set -euo pipefail
package=$(realpath "$1") folder=$(realpath -m "$2/$3") suite=$3
scripts=$(dirname "$(realpath "$0")")
root=$folder/root
for program in debootstrap qemu-system-x86_64 mke2fs; do
  command -v "$program" >/dev/null || { echo "$program is missing: apt-get install debootstrap qemu-system-x86 e2fsprogs"; exit 1; }
done

inside() {
  unshare --pid --fork --mount-proc="$root/proc" \
    chroot "$root" env DEBIAN_FRONTEND=noninteractive PATH=/usr/sbin:/usr/bin:/sbin:/bin "$@"
}

create_root() {
  rm -rf "$root"
  debootstrap --variant=minbase "$suite" "$root"
  inside apt-get install -y --no-install-recommends systemd-sysv udev passwd linux-image-cloud-amd64
  if [ "$suite" = bullseye ]; then
    # Only systemd is to be old: the binary needs a C library as recent as that of Ubuntu 22.04.
    sed -i s/bullseye/bookworm/ "$root/etc/apt/sources.list"
    inside apt-get update
    inside apt-get install -y --no-install-recommends libc6 libgcc-s1
  fi
  inside apt-get install -y --no-install-recommends python3
  inside apt-get clean
  touch "$folder/has-python"
}

# An upgrade restarts only a process whose binary differs from the new one.
write_next_package() {
  rm -rf "$folder/next"
  dpkg-deb --raw-extract "$package" "$folder/next"
  echo next >>"$folder/next/usr/bin/helixflow"
  dpkg-deb -Znone --build "$folder/next" "$root/srv/next.deb" >/dev/null
  rm -r "$folder/next"
}

mkdir -p "$folder"
[ -e "$folder/has-python" ] || create_root >"$folder/create.log" 2>&1 || { tail "$folder/create.log"; exit 1; }
cp "$package" "$root/srv/helixflow.deb"
write_next_package
cp "$scripts"/{systemd_guest.sh,stand_in_engine.py,stand_in_cache.py} "$root/srv"
PYTHONPATH=$scripts/../deployment python3 -B -c \
  'import pathlib, sys, tiny_model; tiny_model.write_tiny_model(pathlib.Path(sys.argv[1]))' "$root/srv/tiny.gguf"
echo host-1 >"$root/etc/hostname"
echo "127.0.0.1 localhost host-1" >"$root/etc/hosts"
cat >"$root/etc/systemd/system/verify.service" <<UNIT
[Service]
User=root
ExecStart=/srv/systemd_guest.sh $suite
StandardOutput=tty
StandardError=tty
TTYPath=/dev/ttyS1
UNIT
mkdir -p "$root/etc/systemd/system/multi-user.target.wants"
ln -sf ../verify.service "$root/etc/systemd/system/multi-user.target.wants"

rm -f "$folder/disk"
mke2fs -q -t ext4 -d "$root" "$folder/disk" 4G
# Emulation needs no access to the host's hypervisor. The first serial port has the console, the second the results.
timeout 2400 qemu-system-x86_64 -accel tcg -cpu max -smp 2 -m 2G -nic none -display none -monitor none \
  -kernel "$root/vmlinuz" -initrd "$root/initrd.img" -append "root=/dev/vda rw console=ttyS0 quiet" \
  -drive "file=$folder/disk,format=raw,if=virtio" -serial "file:$folder/console.log" -serial stdio </dev/null |
  tee "$folder/results.log" | sed -u "s/^/$suite: /"
grep -q '^all checks passed' "$folder/results.log" || { echo "failed: see $folder"; exit 1; }
rm "$folder/disk"
