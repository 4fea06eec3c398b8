#!/usr/bin/env bash
# container_host.sh PACKAGES COMMAND…: runs a command as root of a machine named gpu-1, on which containerd and Docker run.
#
# PACKAGES is a folder of unpacked Debian packages, which the machine has as if they were installed. It has its own network, with the
# address 10.213.0.1 and no way out. The root file system and the kernel's settings are read-only, and all that the machine creates ends with it.
set -euo pipefail
if [[ $$ != 1 ]]; then
  scratch=$(mktemp -d)
  trap 'rm -rf "$scratch"' EXIT
  unshare --cgroup --ipc --mount --net --pid --uts --fork --kill-child --mount-proc "$0" "$scratch" "$@"
  exit
fi
scratch=$1 packages=$(realpath "$2")
shift 2

mount_files() {
  local folder
  for folder in etc usr; do
    mkdir -p "$scratch"/{upper,staging}/$folder
    mount -t overlay overlay -o "lowerdir=$packages/$folder:/$folder,upperdir=$scratch/upper/$folder,workdir=$scratch/staging/$folder" /$folder
  done
  # /tmp comes last, since it may hide the scratch folder.
  for folder in /opt /run /var/lib /var/log /var/tmp /tmp; do
    mkdir -p "$scratch$folder" && chmod --reference=$folder "$scratch$folder"
    mount --bind "$scratch$folder" $folder
  done
  mount -o remount,bind,ro /
  mount --make-rshared /
}

# Each hierarchy has the caller's own cgroup as its root.
mount_cgroups() {
  local controllers
  mount -t sysfs -o ro sysfs /sys
  if ! grep -qv '^0::' /proc/self/cgroup; then
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    return
  fi
  mount -t tmpfs cgroups /sys/fs/cgroup
  while IFS=: read -r _ controllers _; do
    local folder=/sys/fs/cgroup/${controllers#name=}
    case $controllers in
      "") mkdir "$folder/unified" && mount -t cgroup2 cgroup2 "$folder/unified" ;;
      name=*) mkdir "$folder" && mount -t cgroup -o "none,$controllers" cgroup "$folder" ;;
      *) mkdir "$folder" && mount -t cgroup -o "$controllers" cgroup "$folder" ;;
    esac
  done </proc/self/cgroup
}

container_cgroups() {
  find /sys/fs/cgroup -type d -regextype egrep -regex '.*/(docker|k8s\.io|libpod_parent)(/.*)?' | sort
}

# In the first process of a PID namespace, -1 means the other processes of that namespace.
shut_down() {
  { kill -KILL -1 && wait; } 2>/dev/null || true
  sleep 1
  container_cgroups | comm -13 /run/earlier-cgroups - | tac | xargs --no-run-if-empty rmdir --ignore-fail-on-non-empty || true
}

# start SOCKET PROGRAM ARGUMENT…: starts a daemon, and waits for its socket.
start() {
  local socket=$1
  shift
  "$@" &>"/var/log/$1.log" &
  for _ in {1..600}; do [[ -S $socket ]] && return || sleep 0.1; done
  tail "/var/log/$1.log" && exit 1
}

mount_files
"$(dirname "$0")/protect_kernel_settings.sh"
mount_cgroups
container_cgroups >/run/earlier-cgroups
trap shut_down EXIT
trap 'exit 130' INT TERM

unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY "${!DOCKER_@}" "${!XDG_@}" TMPDIR
export HOME=/run/home PATH=/usr/bin:/usr/sbin:$PATH:$packages/bin
mkdir -p $HOME /etc/{containerd,docker}
for name in iptables{,-restore,-save}; do ln -sf xtables-nft-multi /usr/sbin/$name; done
hostname gpu-1
ip link set lo up
ip link add eth0 up type bridge
ip address add 10.213.0.1/24 dev eth0
ip route add default dev eth0

# The limits suit a virtual machine that may not raise its own.
cat >/etc/containerd/config.toml <<TOML
version = 2
[plugins."io.containerd.grpc.v1.cri"]
disable_hugetlb_controller = true
restrict_oom_score_adj = true
sandbox_image = "localhost/pause:1"
cni.bin_dir = "/usr/lib/cni"
TOML
echo '{"bridge": "none", "iptables": false, "containerd": "/run/containerd/containerd.sock",
  "default-ulimits": {"nofile": {"Name": "nofile", "Soft": 4096, "Hard": 4096}}}' >/etc/docker/daemon.json
start /run/containerd/containerd.sock containerd
start /run/docker.sock dockerd
"$@"
