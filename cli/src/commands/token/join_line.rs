//! The shell command that turns a machine without HelixFlow into a member: `helixflow token create --command`.

use helixflow_coordinator::binary_path;
use helixflow_proto::v1::DescribeBinaryResponse;

use crate::output::terminal::shell_word;

const OTHERWISE: &str = "install a release for this machine, and run helixflow join";

/// Returns the command, on one line. Words that are appended to it become options of `helixflow join`.
pub(super) fn render(binary: &DescribeBinaryResponse, token: &str) -> String {
    let DescribeBinaryResponse { sha256, size_bytes, architecture, glibc, coordinator, .. } = binary;
    let secret = token.split('.').nth(1).unwrap_or_default();
    let url = shell_word(&format!("https://{coordinator}{}", binary_path(secret)));
    let coordinator = shell_word(coordinator);
    let token = shell_word(token);
    let check_glibc = format!(
        r#"g=$(getconf GNU_LIBC_VERSION 2>/dev/null) && printf "%s\n" "glibc {glibc}" "$g" | sort -VC || fail "this machine has ${{g:-no glibc}}, but the binary needs glibc {glibc}: {OTHERWISE}""#
    );

    let steps = [
        Some(r#"fail() { echo "error: $1" >&2; exit 1; }"#.to_owned()),
        Some(format!(
            r#"m=$(uname -sm); [ "$m" = "Linux {architecture}" ] || fail "this machine is $m, but the binary is for Linux {architecture}: {OTHERWISE}""#
        )),
        (!glibc.is_empty()).then_some(check_glibc),
        Some(r#"command -v curl >/dev/null || fail "curl is missing: install it""#.to_owned()),
        // Hardened machines run no programs from /tmp.
        Some(
            r#"mkdir -p /usr/local/bin; f=$(mktemp -p /usr/local/bin); trap "rm -f $f" EXIT INT TERM HUP"#
                .to_owned(),
        ),
        // The machine knows no CA of the cluster yet, so the hash verifies the download in place of TLS.
        Some(format!(
            r#"curl -fgk# --http2 --noproxy "*" --connect-timeout 20 -y 60 --max-filesize {size_bytes} -o $f {url} || fail "the download failed: check the network, or print a new command if this one is used or has expired""#
        )),
        Some(format!(
            r#"echo "{sha256}  $f" | sha256sum -c --status || fail "the binary has another SHA-256 and was not run: print a new command if the coordinator was upgraded""#
        )),
        Some(format!(r#"chmod 700 $f; $f join {coordinator} --token - --install "$@""#)),
    ];
    let script = steps.into_iter().flatten().collect::<Vec<_>>().join("; ");

    // Other users can read the arguments of sudo and sh, but `echo` is a part of the shell.
    format!(r#"echo {token} | $([ "$(id -u)" = 0 ] || echo sudo) sh -ec {} helixflow"#, shell_word(&script))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Runs the command on a machine that reports this system and C library and has no curl, and returns the error.
    fn refusal(system: &str, library: &str) -> String {
        let [architecture, glibc, coordinator] = ["x86_64", "2.28", "[::1]:7100"].map(str::to_owned);
        let binary = DescribeBinaryResponse { architecture, glibc, coordinator, ..Default::default() };
        let stand_ins =
            format!("uname() {{ echo {system}; }}; getconf() {{ {library}; }}; command() {{ false; }}; ");
        let line = render(&binary, "node.secret.ca").replacen("-ec '", &format!("-ec '{stand_ins}"), 1);
        let output =
            Command::new("sh").args(["-c", &format!("id() {{ echo 0; }}; {line}")]).output().unwrap();
        assert_eq!(output.status.code(), Some(1));

        String::from_utf8(output.stderr).unwrap()
    }

    #[test]
    fn the_token_is_no_argument_of_any_program() {
        let line = render(&DescribeBinaryResponse::default(), "node.secret.ca");
        let shown = format!(r#"id() {{ echo 0; }}; sh() {{ echo "$@"; echo "input: $(cat)"; }}; {line}"#);

        let output =
            String::from_utf8(Command::new("sh").args(["-c", &shown]).output().unwrap().stdout).unwrap();
        let (arguments, input) = output.split_once("input: ").unwrap();

        assert!(!arguments.contains("secret"), "{arguments}");
        assert_eq!(input.trim(), "node.secret.ca");
    }

    #[test]
    fn another_architecture_and_an_older_glibc_are_refused_by_name() {
        for (system, library, expected) in [
            ("Linux aarch64", "echo glibc 2.39", "is Linux aarch64, but the binary is for Linux x86_64"),
            ("Darwin x86_64", "false", "is Darwin x86_64, but"),
            ("Linux x86_64", "echo glibc 2.9", "has glibc 2.9, but the binary needs glibc 2.28"),
            ("Linux x86_64", "false", "has no glibc, but"),
            ("Linux x86_64", "echo glibc 2.28", "curl is missing"),
            ("Linux x86_64", "echo glibc 2.100", "curl is missing"),
        ] {
            let refusal = refusal(system, library);
            assert!(refusal.contains(expected), "{refusal}");
        }
    }
}
