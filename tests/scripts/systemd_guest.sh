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
engine_answers() { helixflow generate --model attached --max-tokens 2 --timeout 60 a; }

# Prints the ids of the processes whose command line matches.
processes() { { grep --files-with-matches --no-messages "$1" /proc/[0-9]*/cmdline || true; } | cut -d / -f 3 | xargs; }
# Prints the ids of the engine and its guard. The brackets keep grep from finding itself.
engine_processes() { processes 'stand_in_[e]ngine'; }
has_no_engine() { [ -z "$(engine_processes)" ]; }
has_no_process() { [ -z "$(processes '^[/a-z]*[h]elixflow')" ] && has_no_engine; }
engine_is_unprivileged() { for pid in $(engine_processes); do stat --format %U "/proc/$pid"; done | grep -x helixflow-engine; }

# keeps_engine WHAT COMMAND…: checks that the same engine answers before and after a command.
keeps_engine() {
  local what=$1 before
  shift
  before=$(engine_processes)
  [ -n "$before" ] || fail "no engine runs before $what"

  "$@"
  expect "the engine answers after $what" engine_answers
  [ "$(engine_processes)" = "$before" ] || fail "$what has restarted the engine"
}

# replaces UNITS COMMAND…: checks that a command gives each of these services a new process.
replaces() {
  local units=$1 unit
  local -A before
  shift
  for unit in $units; do before[$unit]=$(property "$unit" MainPID); done

  "$@"
  for unit in $units; do
    systemctl --quiet is-active "$unit" || fail "$unit does not run after $*"
    [ "$(property "$unit" MainPID)" != "${before[$unit]}" ] || fail "$unit has its old process after $*"
  done
}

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

kill_both() {
  signal_both KILL
  for unit in "${UNITS[@]}"; do expect "$unit restarts after kill -9" has_restarted "$unit" 1; done
}

hang_both() {
  signal_both STOP
  for unit in "${UNITS[@]}"; do
    expect "$unit misses its watchdog" has_logged "$unit" "Watchdog timeout"
    expect "$unit restarts after the watchdog" has_restarted "$unit" 2
  done
}

add_engine() {
  local command='["python3", "-B", "/srv/stand_in_engine.py", "{port}", "/srv/notes", "8", "vllm"]'
  install -d -m 1777 /srv/notes
  sed -i "1i engines = [{ extends = \"vllm\", models = [\"attached\"], command = $command }]" /etc/helixflow/node.toml
  sed -i '1i require_gpus = false' /etc/helixflow/node.toml
  systemctl restart helixflow-node

  expect "a model is added to an attached engine" helixflow model add /srv/tiny.gguf --name attached --engine vllm --skip-engine-check
  expect "the engine answers" engine_answers
  expect "the engine runs as helixflow-engine" engine_is_unprivileged
}

reload_with_a_mistake() {
  local before
  before=$(property helixflow-coordinator MainPID)

  sed -i '1i colour = 1' /etc/helixflow/coordinator.toml
  if systemctl reload helixflow-coordinator; then fail "an invalid configuration was reloaded"; fi
  sed -i 1d /etc/helixflow/coordinator.toml

  [ "$(property helixflow-coordinator MainPID)" = "$before" ] || fail "an invalid configuration has ended the coordinator"
}

upgrade() {
  if [ "$1" = bookworm ]; then
    dpkg --install /srv/next.deb
  else
    dpkg --extract /srv/next.deb /srv/download
    /srv/download/usr/bin/helixflow install
  fi
}

remove_all() {
  if [ "$1" = bookworm ]; then
    dpkg --purge helixflow
  else
    helixflow uninstall node
    helixflow uninstall coordinator
  fi
}

first_boot() {
  systemctl --version | sed -n 1p
  form_cluster "$1"
  expect "the model answers" answers
  # systemd ignores a setting that it does not know, with a warning.
  if journalctl --boot --grep 'helixflow.*(Unknown|ignoring)' --quiet; then fail "a unit has a setting that is ignored"; fi

  expect "check accepts the node" helixflow check /etc/helixflow/node.toml
  add_engine
  keeps_engine "a restart" replaces "${UNITS[*]}" systemctl restart "${UNITS[@]}"
  keeps_engine "a reload" replaces helixflow-coordinator systemctl reload helixflow-coordinator
  keeps_engine "a refused reload" reload_with_a_mistake
  keeps_engine "an upgrade" replaces "${UNITS[*]}" upgrade "$1"

  # From here on, systemd watches a coordinator that it has not started itself.
  keeps_engine "kill -9" kill_both
  expect "the model answers after kill -9" answers

  systemctl reload helixflow-coordinator
  keeps_engine "a missed watchdog" hang_both
  expect "the model answers after the watchdog" answers

  touch /srv/rebooted
  systemctl reboot
}

second_boot() {
  expect "the model answers after a reboot" answers
  expect "the engine answers after a reboot" engine_answers
  for unit in "${UNITS[@]}"; do expect "$unit has started at its first attempt" has_restarted "$unit" 0; done
  if journalctl --boot -1 --grep "helixflow.*Failed with result '(timeout|exit-code)'" --quiet; then fail "a service did not stop cleanly"; fi

  systemctl stop helixflow-node
  has_no_engine || fail "a stop has left the engine"
  systemctl start helixflow-node
  expect "the engine answers after a stop and a start" engine_answers

  # A node that cannot start again has no process that could stop its engine.
  sed -i '1i colour = 1' /etc/helixflow/node.toml
  systemctl restart helixflow-node || true
  if has_no_engine; then fail "a failed restart has stopped the engine"; fi
  systemctl stop helixflow-node
  expect "the stop of a node that cannot start ends its engine" has_no_engine

  sed -i 1d /etc/helixflow/node.toml
  systemctl start helixflow-node
  expect "the engine answers after the repair" engine_answers

  remove_all "$1"
  has_no_process || fail "the removal has left a process"
  echo "ok  the removal leaves no process"

  echo "all checks passed"
  systemctl poweroff
}

set -E
if [ -e /srv/rebooted ]; then second_boot "$1"; else first_boot "$1"; fi
