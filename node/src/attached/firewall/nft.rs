//! Calls the program `nft`. Each function blocks.

use std::io::{self, Write};
use std::process::{Command, Stdio};

use crate::attached::process::invocation::node_path;

/// The setting with which Linux answers every connection attempt with a SYN cookie, if it is 2.
const SYN_COOKIES: &str = "/proc/sys/net/ipv4/tcp_syncookies";

/// Applies commands, all of them or none.
pub(super) fn load(commands: &str) -> io::Result<()> {
    run(&["--file", "-"], commands)
}

/// Has the kernel judge commands without applying them.
pub(super) fn check(commands: &str) -> io::Result<()> {
    run(&["--check", "--file", "-"], commands)
}

pub(super) fn has_table(name: &str) -> bool {
    run(&["list", "chain", "inet", name, "output"], "").is_ok()
}

/// Refuses a machine whose answers to connection attempts never have an owner, so that no rule would match them.
pub(super) fn check_syn_cookies() -> io::Result<()> {
    if std::fs::read_to_string(SYN_COOKIES).is_ok_and(|setting| setting.trim() == "2") {
        return Err(io::Error::other(
            "engine_firewall has no effect with net.ipv4.tcp_syncookies = 2: set that to 1",
        ));
    }

    Ok(())
}

fn run(arguments: &[&str], input: &str) -> io::Result<()> {
    // Only root has these folders in its path.
    let mut path = node_path();
    path.push(":/usr/sbin:/sbin");

    let mut command = Command::new("nft");
    command
        .args(arguments)
        .env("PATH", path)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());

    let mut child = command.spawn().map_err(|error| {
        io::Error::other(format!("engine_firewall cannot run nft ({error}): install the package nftables"))
    })?;

    // A program that refuses to start reads nothing, and says why below.
    if let Some(mut stdin) = child.stdin.take() {
        let _ = stdin.write_all(input.as_bytes());
    }

    let output = child.wait_with_output()?;
    if output.status.success() {
        return Ok(());
    }

    let message = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!(
        "nft refuses the rules of engine_firewall ({}): run the node as root with the capability NET_ADMIN, or remove the key",
        message.lines().next().unwrap_or_default()
    )))
}
