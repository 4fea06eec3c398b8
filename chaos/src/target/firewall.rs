//! Network partitions and packet loss with nftables, which exercise the kernel's TCP: retransmissions, timeouts and
//! half-open connections.
//!
//! The harness and its clusters are in a network namespace of their own, with which all rules end. Each process connects from a loopback
//! address of its own, by which the rules know it.

use std::io;
use std::mem::take;
use std::time::Duration;

use helixflow_env::injection::{InjectedFaults, source_address};
use tokio::process::Command;
use tokio::time::timeout;

use crate::ChaosError;
use crate::experiment::Member;

/// Time limit of `nft` and `ip`.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// Removes the cuts and losses from the faults of a member, and returns them as rules.
pub(super) fn take_rules(member: &Member, faults: &mut InjectedFaults) -> String {
    let source = source_address(&member.id);
    let mut rules = String::new();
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
    run("nft", &[&format!("add {table}; delete {table}; {table} {{ {chain} }}")]).await.map(drop)
}

/// Makes the new network namespace of this process ready for clusters.
///
/// # Errors
/// Without root, iproute2 or nftables, and in a namespace that is not new.
pub async fn prepare_namespace() -> Result<(), ChaosError> {
    // In any other one the rules would meet other programs' packets, and outlive a killed harness.
    if !run("ip", &["link", "show", "up"]).await?.is_empty() {
        return Err(ChaosError::Experiment(
            "this network namespace is in use: let --nftables make a new one".to_owned(),
        ));
    }

    run("ip", &["link", "set", "lo", "up"]).await?;
    run("nft", &["list", "tables"]).await.map(drop)
}

/// Returns what the program has printed.
async fn run(program: &str, arguments: &[&str]) -> Result<Vec<u8>, ChaosError> {
    let output =
        timeout(COMMAND_TIMEOUT, Command::new(program).args(arguments).kill_on_drop(true).output()).await;
    let problem = match output.map_err(io::Error::from).flatten() {
        Ok(output) if output.status.success() => return Ok(output.stdout),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };

    Err(ChaosError::Experiment(format!(
        "`{program}` failed ({problem}): install iproute2 and nftables, or omit --nftables"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use helixflow_env::injection::LinkFaults;

    #[test]
    fn rules_name_only_the_connections_of_a_member_and_leave_other_faults_to_the_proxy() {
        let member =
            Member { id: "node-2".to_owned(), region: String::new(), grpc: String::new(), raft: None };
        let slow = LinkFaults { delay_ms: 5, ..LinkFaults::default() };
        let links = [LinkFaults { is_cut: true, ..slow }, LinkFaults { loss_percent: 20, ..slow }];
        let mut faults =
            InjectedFaults { links: [("127.0.0.1:7101".to_owned(), links)].into(), ..Default::default() };
        assert_eq!(
            take_rules(&member, &mut faults),
            "ip saddr 127.0.2.2 tcp dport 7101 drop;ip daddr 127.0.2.2 tcp sport 7101 numgen random mod 100 < 20 drop;"
        );
        assert_eq!(faults.links["127.0.0.1:7101"], [slow; 2]);
    }
}
