#!/usr/bin/env bash
# verify_install.sh FOLDER MODEL [OPTION…]: installs the last commit into FOLDER as a user without a checkout does, and tries the binary.
set -euo pipefail
root=$(realpath -m "$1") model=$(realpath "$2") scripts=$(realpath "$(dirname "$0")")
shift 2
repository=$(git -C "$scripts" rev-parse --show-toplevel)

# Outside the checkout, neither .cargo/config.toml nor rust-toolchain.toml applies.
RUSTUP_TOOLCHAIN=$(cd "$repository" && rustup show active-toolchain | cut -d ' ' -f 1)
export RUSTUP_TOOLCHAIN
cd /
RUSTFLAGS="--cap-lints warn" cargo install --locked --force --git "file://$repository" --root "$root" --target-dir "$root/build" helixflow "$@"
"$scripts/ask_local_cluster.sh" "$root/bin/helixflow" "$model"
if refusal=$("$root/bin/helixflow" chaos simulate 2>&1); then exit 1; fi
grep -E 'tokio_unstable|--features simulation' <<<"$refusal"
echo "the installed binary answers, and names what \`chaos simulate\` needs"
