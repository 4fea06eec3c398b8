#!/usr/bin/env bash
# Runs at each boot of the virtual machine of verify_systemd.sh: forms a cluster as docs/operate/cluster.md says, and breaks it.
# On bookworm the units come from the package. On bullseye, `helixflow install` writes them.
set -euo pipefail
UNITS=(helixflow-coordinator helixflow-node)

fail() {
  echo "FAILED: $1"
  systemctl --no-pager status "${UNITS[@]}" || true
  journalctl --no-pager --boot --lines 80 || true
  systemctl poweroff
  exit 1
}
trap 'fail "line $LINENO"' ERR

# expect WHAT COMMAND…: repeats a command until it succeeds.
expect() {
  local what=$1 began=$SECONDS
  shift
  until "$@" >/run/output 2>&1; do
    ((SECONDS - began < 300)) || { cat /run/output; fail "$what"; }
    sleep 2
  done
  echo "ok  $what ($((SECONDS - began)) s)"
}
answers() { helixflow generate --model tiny --max-tokens 2 --timeout 60 a; }
property() { systemctl show --value --property "$2" "$1"; }
has_restarted() { [ "$(property "$1" NRestarts)" = "$2" ] && systemctl is-active "$1"; }
has_logged() { journalctl --unit "$1" --grep "$2"; }
engine_is_unprivileged() { helixflow logs probe | grep 'I am helixflow-engine'; }

form_cluster() {
  local installer=helixflow token
  if [ "$1" = bookworm ]; then
    dpkg --install /srv/helixflow.deb
  else
    dpkg --extract /srv/helixflow.deb /srv/download
    installer=/srv/download/usr/bin/helixflow
  fi
  "$installer" install coordinator
  helixflow init --region eu-1 --advertise host-1
  systemctl enable --now helixflow-coordinator
  token=$(helixflow token create --role node)
  "$installer" install node
  # The machine has only a loopback address, which `join` does not advertise by itself.
  helixflow join host-1:7100 --region eu-1 --token "$token" --advertise host-1
  systemctl enable --now helixflow-node
  helixflow model add /srv/tiny.gguf
}

signal_both() {
  for unit in "${UNITS[@]}"; do kill "-$1" "$(property "$unit" MainPID)"; done
}

first_boot() {
  systemctl --version | sed -n 1p
  form_cluster "$1"
  expect "the model answers" answers
  # systemd ignores a setting that it does not know, with a warning.
  if journalctl --boot --grep 'helixflow.*(Unknown|ignoring)' --quiet; then fail "a unit has a setting that is ignored"; fi

  signal_both KILL
  for unit in "${UNITS[@]}"; do expect "$unit restarts after kill -9" has_restarted "$unit" 1; done
  expect "the model answers after kill -9" answers

  signal_both STOP
  for unit in "${UNITS[@]}"; do
    expect "$unit misses its watchdog" has_logged "$unit" "Watchdog timeout"
    expect "$unit restarts after the watchdog" has_restarted "$unit" 2
  done
  expect "the model answers after the watchdog" answers

  sed -i '1i engines = [{ name = "probe", dialect = "vllm", models = ["probe"], command = ["sh", "-c", "echo I am $(id -un)", "{port}"] }]' \
    /etc/helixflow/node.toml
  touch /srv/rebooted
  systemctl reboot
}

second_boot() {
  expect "the model answers after a reboot" answers
  for unit in "${UNITS[@]}"; do expect "$unit has started at its first attempt" has_restarted "$unit" 0; done
  if journalctl --boot -1 --grep "helixflow.*Failed with result '(timeout|exit-code)'" --quiet; then fail "a service did not stop cleanly"; fi
  expect "check accepts the node" helixflow check /etc/helixflow/node.toml
  expect "a model is added to an attached engine" helixflow model add /srv/tiny.gguf --name probe --engine probe
  expect "the engine runs as helixflow-engine" engine_is_unprivileged
  echo "all checks passed"
  systemctl poweroff
}

set -E
if [ -e /srv/rebooted ]; then second_boot; else first_boot "$1"; fi
