#!/usr/bin/env bash
# stand_in_machine.sh FOLDER PYTHON COMMAND…: runs a command as root of a machine of its own, named gpu-1, with an empty /var/lib.
#
# Its `systemctl` starts HelixFlow's services without the caller's HF_TOKEN. Its `docker` notes the arguments of `run` in FOLDER, and starts
# the stand-in engine in place of any image. Its Python answers with FOLDER/facts. All processes end with the command.
set -euo pipefail
if [[ $$ != 1 ]]; then
  exec unshare --map-root-user --mount --net --uts --pid --fork --kill-child --mount-proc "$0" "$@"
fi
folder=$1 python=$2
shift 2
mkdir -p "$folder"/{etc,lib,sbin,home}
cp -rP /etc/. "$folder/etc" 2>/dev/null || true
rm -rf "$folder"/etc/{helixflow,hosts}
sed -i /^helixflow/d "$folder/etc/passwd"
echo "127.0.0.1 localhost gpu-1" >"$folder/etc/hosts"

cat >"$folder/sbin/systemctl" <<SCRIPT
#!/usr/bin/env bash
for unit in "\${@:3}"; do
  role=\${unit#helixflow-}
  env -u HF_TOKEN helixflow "\$role" run --config "/etc/helixflow/\$role.toml" >"$folder/\$role.log" 2>&1 &
done
SCRIPT
cat >"$folder/sbin/docker" <<SCRIPT
#!/usr/bin/env bash
[[ \$1 == run ]] || exit 0
if [[ \$* == *" --entrypoint=python3 "* ]]; then
  echo "\${*%%$'\n'*}" >>"$folder/questions.log"
  exec cat "$folder/facts"
fi
echo "\$*" >>"$folder/docker.log"
while [[ \$1 != --port ]]; do shift; done
exec "$python" "$(dirname "$0")/stand_in_engine.py" "\$2" "$folder"
SCRIPT
touch "$folder/sbin/nvidia-ctk"
chmod +x "$folder"/sbin/*

mount --bind "$folder/etc" /etc
mount --bind "$folder/lib" /var/lib
mount --bind "$folder/sbin" /usr/local/sbin
hostname gpu-1
# Debian's smallest systems have no `ip`. The numbers are SIOCSIFFLAGS and IFF_UP.
"$python" -c 'import fcntl, socket, struct; fcntl.ioctl(socket.socket(), 0x8914, struct.pack("16sH22x", b"lo", 1))'
unset "${!XDG_@}" "${!HF_@}" {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
HOME=$folder/home PATH=/usr/local/sbin:$PATH "$@"
