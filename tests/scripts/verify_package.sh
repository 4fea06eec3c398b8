#!/usr/bin/env bash
# Installs the Debian package in a root file system of its own, asks it a question, and purges it again. As root, with debootstrap:
# verify_package.sh PACKAGE.deb FOLDER MODEL
set -euo pipefail
package=$(realpath "$1") root=$2

rm -rf "$root"
debootstrap --variant=minbase bookworm "$root"
cp "$package" "$root/tmp/helixflow.deb"
cp "$3" "$(dirname "$0")/ask_local_cluster.sh" "$root/tmp"
inside() {
  unshare --pid --fork --mount-proc="$root/proc" \
    chroot "$root" env DEBIAN_FRONTEND=noninteractive PATH=/usr/sbin:/usr/bin:/sbin:/bin "$@"
}
inside apt-get install -y --no-install-recommends systemd passwd

# What a package manager itself writes does not count.
files() { (cd "$root" && find etc usr var -not -path 'var/lib/dpkg*' -not -path 'var/cache*' -not -path 'var/log*' | sort); }
files >"$root.before"
inside apt-get install -y /tmp/helixflow.deb
inside helixflow --version
inside /tmp/ask_local_cluster.sh helixflow "/tmp/$(basename "$3")"
inside getent passwd helixflow
inside systemd-analyze verify --man=no /usr/lib/systemd/system/helixflow-{coordinator,node}.service
inside apt-get purge -y helixflow
files >"$root.after"
# A backup of the list of users stays.
diff <(grep -v -- '-$' "$root.before") <(grep -v -- '-$' "$root.after")
if inside getent passwd helixflow; then exit 1; fi
rm -rf "$root" "$root.before" "$root.after"
echo "the package is installed, answers, and is purged without a trace"
