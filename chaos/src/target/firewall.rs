//! Partitions and packet loss by nftables, so that the kernel's TCP meets them: its retransmissions, timeouts and half-open connections.
//!
//! The harness and its clusters are in a network namespace of their own, with which all rules end. Each process connects from a loopback
//! address of its own, by which the rules know it.

use std::io;
use std::mem::take;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

use crate::ChaosError;
use crate::experiment::Member;
use crate::injection::{InjectedFaults, source_address};

/// Time limit of `nft` and `ip`.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// Removes the cuts and losses from the faults of a member, and returns them as rules.
pub(super) fn take_rules(member: &Member, faults: &mut InjectedFaults) -> String {
    let (source, mut rules) = (source_address(&member.id), String::new());
    for (address, links) in &mut faults.links {
        let port = address.rsplit(':').next().unwrap_or_default();
        for (link, (own, other)) in links.iter_mut().zip([("saddr", "dport"), ("daddr", "sport")]) {
            let packets = format!("ip {own} {source} tcp {other} {port}");
            match (take(&mut link.is_cut), take(&mut link.loss_percent)) {
                (true, _) | (_, 100) => rules += &format!("{packets} drop;"),
                (false, 0) => {}
                (false, percent) => rules += &format!("{packets} numgen random mod 100 < {percent} drop;"),
            }
        }
    }
    rules
}

/// Replaces the rules of the cluster with these members, all at once.
pub(super) async fn set_rules(members: &[Member], rules: &str) -> Result<(), ChaosError> {
    let port = members.first().and_then(|member| member.grpc.rsplit(':').next()).unwrap_or_default();
    let table = format!("table ip helixflow{port}");
    // On their way in: a sender would get an error for a packet that is dropped on its way out.
    let chain = format!("chain faults {{ type filter hook input priority 0; {rules} }};");
    run("nft", &[&format!("add {table}; delete {table}; {table} {{ {chain} }}")]).await
}

/// Makes the new network namespace of this process ready for clusters.
///
/// # Errors
/// Without root, iproute2 or nftables.
pub async fn prepare_namespace() -> Result<(), ChaosError> {
    run("ip", &["link", "set", "lo", "up"]).await?;
    run("nft", &["list", "tables"]).await
}

async fn run(program: &str, arguments: &[&str]) -> Result<(), ChaosError> {
    let output =
        timeout(COMMAND_TIMEOUT, Command::new(program).args(arguments).kill_on_drop(true).output()).await;
    let problem = match output.map_err(io::Error::from).flatten() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(ChaosError::Experiment(format!(
        "`{program}` failed ({problem}): install iproute2 and nftables, or omit --nftables"
    )))
}
