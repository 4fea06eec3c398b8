#!/bin/bash
# Makes a machine a member of its cluster, and keeps the join tokens in the secret store valid. Every step can be repeated.
# Secrets pass through pipes and the environment only, since every user can read the arguments of a process.
set -uo pipefail
shopt -s inherit_errexit
umask 077

source /etc/helixflow/machine.env
# Defines get_secret NAME, put_secret NAME, and two filters of get_secret's answer: TOKEN_OF_ANSWER and IS_NEVER_WRITTEN.
source /etc/helixflow/store.sh

# Half an hour of pauses for each step: time for the founder to boot, and for new permissions to reach the store.
: "${ATTEMPTS:=120}" "${PAUSE_SECONDS:=15}"
CALL_SECONDS=30
CONNECT_SECONDS=5
DOWNLOAD_SECONDS=600
# Tokens outlive two hourly renewals that fail, and suffice for the largest plan.
TOKEN_MINUTES=190
declare -A TOKEN_USES=([coordinator]=50 [node]=5000 [operator]=20)

CONFIG=/etc/helixflow/$ROLE.toml
CERTIFICATE=/var/lib/helixflow/$ROLE/certificate.pem
INSTALLED=/etc/helixflow/installed
VLLM=/usr/local/lib/vllm
export DEBIAN_FRONTEND=noninteractive

fail() {
  echo "helixflow-machine: $*" >&2
  exit 1
}

# Runs a step up to its first error, with a temporary folder. Never call it in a condition: there bash ignores -e.
attempt() (
  set -e
  WORK=$(mktemp -d)
  trap 'rm -rf "$WORK"' EXIT
  "$@"
)

retry() {
  local count status
  for ((count = 1; count <= ATTEMPTS; count++)); do
    attempt "$1"
    status=$?
    if ((status == 0)); then return; fi
    sleep "$PAUSE_SECONDS"
  done
  fail "gave up on $1 after $ATTEMPTS attempts: correct what is said above, then run 'helixflow-machine $COMMAND'"
}

request() {
  curl --silent --show-error --fail-with-body --max-time "$CALL_SECONDS" "$@"
}

as_coordinator() {
  helixflow "$@" --endpoint "$ADDRESS:7100,$COORDINATORS" --identity "$CERTIFICATE" --timeout "$CALL_SECONDS"
}

# Runs a command with an operator's certificate, which is deleted afterwards.
as_operator() {
  local token
  token=$(as_coordinator token create --role operator --minutes 5)
  export XDG_CONFIG_HOME=$WORK
  join_cluster "$token" --name "machine-${ADDRESS//./-}" >/dev/null
  helixflow "$@"
}

join_cluster() {
  local endpoint
  for endpoint in ${COORDINATORS//,/ }; do
    if HELIXFLOW_JOIN_TOKEN=$1 timeout "$CALL_SECONDS" helixflow join "$endpoint" "${@:2}"; then return; fi
  done
  fail "no coordinator has let this machine join: see 'helixflow coordinator list' on one of them"
}

apt_get() {
  apt-get --yes --quiet -o "DPkg::Lock::Timeout=$DOWNLOAD_SECONDS" "$@"
}

install_packages() {
  local drivers
  read -ra drivers <<<"$DRIVER_PACKAGES"
  umask 022
  curl --silent --show-error --fail --location --globoff --max-time "$DOWNLOAD_SECONDS" --output "$WORK/helixflow.deb" "$PACKAGE_URL"
  sha256sum --check --status <<<"$PACKAGE_SHA256  $WORK/helixflow.deb" ||
    fail "the package has another SHA-256: correct package_url or package_sha256, and replace this machine"
  # A reboot may have interrupted an earlier attempt.
  dpkg --configure --pending
  apt_get update
  apt_get install jq "$WORK/helixflow.deb"
  if ((${#drivers[@]} > 0)); then
    # Built for the running kernel, the driver needs no reboot.
    apt_get install "linux-headers-$(uname -r)" "${drivers[@]}"
  fi
  if [[ $DRIVER_PACKAGES == *nvidia-utils* ]]; then
    # If the image has the free driver, that holds the GPUs since the boot.
    rmmod nouveau 2>/dev/null || true
    nvidia-smi --list-gpus || fail "the driver finds no GPU: reboot; if that lasts, correct node_type or driver_packages and replace this machine"
  fi
  touch "$INSTALLED"
}

# The link comes last, so it marks a complete installation. Triton compiles a Python extension when vLLM starts.
install_vllm() {
  umask 022
  apt_get install build-essential python3-dev python3-venv
  python3 -m venv "$VLLM"
  "$VLLM/bin/pip" install --no-cache-dir "vllm==$VLLM_RELEASE"
  "$VLLM/bin/vllm" download-kernels
  ln --symbolic --force "$VLLM/bin/vllm" /usr/local/bin/vllm
}

# A node that was off for longer than its certificate was valid joins again. A coordinator returns by itself.
is_member() {
  [[ -f $CONFIG ]] && { [[ $ROLE == coordinator ]] || openssl x509 -noout -checkend 0 -in "$CERTIFICATE" >/dev/null; }
}

# Only a store that says that it never had a token permits founding. Any other error might hide a cluster.
join_or_found() {
  local answer token
  if answer=$(get_secret "$ACCOUNT"); then
    token=$(jq --raw-output "$TOKEN_OF_ANSWER" <<<"$answer")
    join_cluster "$token" --region "$REGION" --advertise "$ADDRESS"
  elif [[ $(jq "$IS_NEVER_WRITTEN" <<<"$answer") != true ]]; then
    fail "the secret store cannot be read: check this machine's permissions and its way to the internet"
  elif [[ $IS_FOUNDER == true ]]; then
    found
  else
    fail "the secret store has no token yet: if that lasts, see the log of the first coordinator"
  fi
}

found() {
  local endpoint
  for endpoint in ${COORDINATORS//,/ }; do
    if timeout "$CONNECT_SECONDS" bash -c ": </dev/tcp/${endpoint/://}" 2>/dev/null; then
      fail "the secret store is empty, but $endpoint runs: run 'helixflow-machine boot' there to store new tokens"
    fi
  done
  # The first operator's certificate is not kept: operators join with a token.
  XDG_CONFIG_HOME=$WORK helixflow init --cluster "$CLUSTER" --region "$REGION" --advertise "$ADDRESS"
}

own_id() {
  sed -n 's/^id = //p' "$CONFIG"
}

# Another member with this address was on the machine that this one replaces, and the cluster gives no address to two.
remove_predecessor() {
  local id
  id=$(as_coordinator coordinator list --json | jq ".members[] | select(.raft == \"$ADDRESS:7200\" and .id != $(own_id)) | .id")
  if [[ -n $id ]]; then as_operator coordinator remove "$id"; fi
}

start_service() {
  systemctl daemon-reload
  systemctl enable --now "helixflow-$ROLE"
  if [[ $ROLE == coordinator ]]; then systemctl enable --now helixflow-tokens.timer; fi
}

check_vote() {
  local role
  role=$(as_coordinator coordinator list --json | jq --raw-output ".members[] | select(.id == $(own_id)) | .role")
  [[ $role == leader || $role == voter ]] || fail "this coordinator does not vote yet: see 'journalctl -u helixflow-coordinator'"
}

# Takes the name of a secret, a role, and further options.
store_token() {
  local token
  token=$(as_coordinator token create --role "$2" --uses "${TOKEN_USES[$2]}" --minutes "$TOKEN_MINUTES" "${@:3}")
  put_secret "$1" <<<"$token"
}

# A node's token is valid in one region, so that no node can claim another region to get its prompts and weights.
store_node_tokens() {
  local pair
  for pair in $NODE_ACCOUNTS; do
    if [[ -z $1 || ${pair%=*} == "$1" ]]; then store_token "${pair#*=}" node --region "${pair%=*}"; fi
  done
}

# The coordinators' token is first: it records that the cluster exists, before anybody can join.
store_tokens() {
  store_token coordinator coordinator
  store_token operator operator
  store_node_tokens ""
}

# Stores limit or bill the versions of a secret, so only the leader writes the shared tokens. It may not know a region that was
# added after its creation, so the coordinators of each region write the token of its nodes.
renew_tokens() {
  local leader
  leader=$(as_coordinator coordinator list --json | jq .leader)
  [[ $leader != null ]] || fail "the cluster has no leader: see 'helixflow coordinator list'"
  if [[ $leader == "$(own_id)" ]]; then
    store_token coordinator coordinator
    store_token operator operator
  fi
  store_node_tokens "$REGION"
}

boot() {
  if [[ ! -f $INSTALLED ]]; then retry install_packages; fi
  if [[ -n $VLLM_RELEASE && ! -e /usr/local/bin/vllm ]]; then retry install_vllm; fi
  if ! is_member; then retry join_or_found; fi
  # The founder has the id 1, and no predecessor.
  if [[ $ROLE == coordinator && $(own_id) != 1 ]]; then retry remove_predecessor; fi
  retry start_service
  if [[ $ROLE == coordinator ]]; then
    retry check_vote
    retry store_tokens
  fi
  echo "helixflow-machine: this $ROLE is in the cluster $CLUSTER"
}

COMMAND=${1:-}
case $ROLE:$COMMAND in
  *:boot) boot ;;
  coordinator:renew) retry renew_tokens ;;
  coordinator:operate) attempt as_operator "${@:2}" ;;
  *) fail "give the command boot; on a coordinator also renew, or operate with a command of helixflow, such as 'operate status'" ;;
esac
