//! The engines behind the firewall, and the peers that each one admits. Pure.
//!
//! One release writes the table and the next one reads it, so a new field needs a default.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use helixflow_model::RankNode;
use serde::{Deserialize, Serialize};

/// All engines behind the firewall.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FirewallTable {
    /// By the name of the engine's folder.
    pub(super) engines: BTreeMap<String, ProtectedEngine>,
}

/// The owner of an engine's sockets, and who may connect to them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProtectedEngine {
    pub(super) uid: u32,
    /// The primary group id, which no other process has.
    pub(super) gid: u32,
    /// By the uuid of their node.
    pub(super) peers: BTreeMap<String, PeerMachine>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PeerMachine {
    /// The gRPC address of the machine's node.
    pub(super) endpoint: String,
    pub(super) addresses: BTreeSet<IpAddr>,
    /// When the coordinators stopped naming this peer, counted from the start of the node's process.
    #[serde(skip)]
    left: Option<Duration>,
}

/// The addresses of a peer's machine, as far as they could be found.
#[derive(Clone, Debug)]
pub(super) struct FoundAddresses {
    pub(super) uuid: String,
    pub(super) addresses: BTreeSet<IpAddr>,
    /// Whether the node has answered. If not, these are only the addresses of its host name.
    pub(super) is_complete: bool,
}

impl ProtectedEngine {
    pub(super) fn admitted(&self) -> BTreeSet<IpAddr> {
        self.peers.values().flat_map(|peer| &peer.addresses).copied().collect()
    }

    fn admit(&mut self, node: &RankNode) {
        let peer = self.peers.entry(node.uuid.clone()).or_default();
        peer.endpoint.clone_from(&node.address);
        peer.left = None;
    }
}

impl FirewallTable {
    pub(super) fn add(&mut self, name: String, uid: u32, gid: u32, peers: &[RankNode]) {
        let mut engine = ProtectedEngine { uid, gid, peers: BTreeMap::new() };
        for node in peers {
            engine.admit(node);
        }

        self.engines.insert(name, engine);
    }

    /// Admits these nodes to an engine, and shuts out those that have not been among them for the time `linger`.
    pub(super) fn set_peers(&mut self, name: &str, nodes: &[RankNode], now: Duration, linger: Duration) {
        let Some(engine) = self.engines.get_mut(name) else { return };

        for peer in engine.peers.values_mut() {
            peer.left.get_or_insert(now);
        }
        for node in nodes {
            engine.admit(node);
        }

        engine.peers.retain(|_, peer| peer.left.is_none_or(|left| now.saturating_sub(left) < linger));
    }

    /// Takes over the addresses of a peer. A node that restarts answers nothing while its engine runs on, so it keeps those that it had.
    pub(super) fn learn(&mut self, found: &FoundAddresses) {
        for peer in self.engines.values_mut().filter_map(|engine| engine.peers.get_mut(&found.uuid)) {
            if found.is_complete {
                peer.addresses.clear();
            }
            peer.addresses.extend(&found.addresses);
        }
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::NodeId;

    use super::*;

    const LINGER: Duration = Duration::from_secs(600);

    fn node(number: u8) -> RankNode {
        RankNode {
            node: NodeId(number.into()),
            address: format!("gpu-{number}:7400"),
            uuid: number.to_string(),
        }
    }

    fn found(number: u8, address: &str, is_complete: bool) -> FoundAddresses {
        FoundAddresses { uuid: number.to_string(), addresses: [address.parse().unwrap()].into(), is_complete }
    }

    /// The engine `a` has node 2 as its peer, and `b` has node 3.
    fn two_engines() -> FirewallTable {
        let mut table = FirewallTable::default();
        table.add("a".to_owned(), 1, 1, &[node(2)]);
        table.add("b".to_owned(), 1, 2, &[node(3)]);
        table.learn(&found(2, "10.0.0.2", true));
        table.learn(&found(3, "10.0.0.3", true));
        table
    }

    fn admitted(table: &FirewallTable, engine: &str) -> Vec<String> {
        table.engines[engine].admitted().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn an_engine_admits_only_its_own_peers() {
        assert_eq!(admitted(&two_engines(), "a"), ["10.0.0.2"]);
    }

    #[test]
    fn a_removed_peer_is_shut_out_once_it_has_drained() {
        let mut table = two_engines();

        table.set_peers("a", &[], Duration::ZERO, LINGER);
        assert_eq!(admitted(&table, "a"), ["10.0.0.2"]);

        table.set_peers("a", &[], LINGER, LINGER);
        assert_eq!(admitted(&table, "a"), [""; 0]);
    }

    #[test]
    fn a_peer_that_returns_in_time_stays() {
        let mut table = two_engines();

        table.set_peers("a", &[], Duration::ZERO, LINGER);
        table.set_peers("a", &[node(2)], LINGER * 2, LINGER);

        assert_eq!(admitted(&table, "a"), ["10.0.0.2"]);
    }

    #[test]
    fn only_an_answer_of_the_peer_takes_an_address_away() {
        let mut table: FirewallTable = serde_json::from_value(serde_json::json!(two_engines())).unwrap();

        table.learn(&found(2, "10.1.0.2", false));
        assert_eq!(admitted(&table, "a"), ["10.0.0.2", "10.1.0.2"]);

        table.learn(&found(2, "fd00::2", true));
        assert_eq!(admitted(&table, "a"), ["fd00::2"]);
    }
}
