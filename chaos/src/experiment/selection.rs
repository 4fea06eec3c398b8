//! Selects the target processes of a fault.

use std::collections::BTreeSet;
use std::fmt;

use serde::Deserialize;

use super::ClusterDefinition;
use super::recording::Sample;

/// A process of the cluster under test.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    /// For instance `node-1`.
    pub(crate) id: String,
    pub(crate) region: String,
    pub(crate) grpc: String,
    /// Coordinators alone have one.
    pub(crate) raft: Option<String>,
}

impl Member {
    /// Returns the processes of such a cluster as `helixflow up` names them, each with its number. Their addresses are made up.
    pub(crate) fn all_of(cluster: &ClusterDefinition) -> Vec<(u16, Self)> {
        let of_role = |role: &'static str, count: u16, port: u16, raft_port: Option<u16>| {
            let mut regions = cluster.regions.iter().cycle();
            (1..=count).map(move |number| {
                let address = |port: u16| format!("127.0.0.1:{}", port + number);
                let region = regions.next().map_or("local", |region| region.as_str()).to_owned();
                let id = format!("{role}-{number}");
                (number, Self { id, region, grpc: address(port), raft: raft_port.map(address) })
            })
        };
        let coordinators = of_role("coordinator", cluster.coordinators, 7100, Some(7200));
        coordinators.chain(of_role("node", cluster.nodes, 7300, None)).collect()
    }
}

/// Whom a fault hits. Where several fit, the seed decides.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum FaultTarget {
    /// The leader at that moment.
    Leader,
    /// One of the other coordinators.
    Follower,
    /// All of them.
    Followers,
    /// All coordinators.
    Coordinators,
    /// A node with a ready replica, a busy one if possible.
    Node,
    /// All nodes.
    Nodes,
    /// The machine of the cluster.
    Machine,
    /// All processes of a region.
    Region(String),
    /// The processes with these ids.
    Processes(BTreeSet<String>),
}

const WORDS: [(&str, FaultTarget); 7] = [
    ("leader", FaultTarget::Leader),
    ("follower", FaultTarget::Follower),
    ("followers", FaultTarget::Followers),
    ("coordinators", FaultTarget::Coordinators),
    ("node", FaultTarget::Node),
    ("nodes", FaultTarget::Nodes),
    ("machine", FaultTarget::Machine),
];

impl TryFrom<String> for FaultTarget {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        if let Some((_, target)) = WORDS.into_iter().find(|(word, _)| *word == text) {
            return Ok(target);
        }
        if let Some(region) = text.strip_prefix("region:") {
            return Ok(Self::Region(region.trim().to_owned()));
        }

        let ids: BTreeSet<String> = text.split(',').map(|id| id.trim().to_owned()).collect();
        if ids.iter().all(|id| id.starts_with("node-") || id.starts_with("coordinator-")) {
            return Ok(Self::Processes(ids));
        }

        let words = WORDS.map(|(word, _)| word).join(", ");
        Err(format!(
            "{text:?} is not a valid target: give {words}, region:NAME, or ids such as \"node-1, coordinator-2\""
        ))
    }
}

impl fmt::Display for FaultTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Region(region) => write!(f, "region {region}"),
            Self::Processes(ids) => f.write_str(&Vec::from_iter(ids.iter().map(String::as_str)).join(", ")),
            _ => f.write_str(WORDS.iter().find(|(_, target)| target == self).map_or("", |(word, _)| word)),
        }
    }
}

impl FaultTarget {
    /// Returns the ids of its processes, or why there are none.
    pub(super) fn select(
        &self,
        members: &[Member],
        now: &Sample,
        random: u64,
    ) -> Result<BTreeSet<String>, String> {
        let node = |member: &Member| now.nodes.values().find(|node| node.address == member.grpc);
        let is_leader = |member: &Member| now.leader.as_ref() == Some(&member.grpc);
        let fits = |member: &&Member| match self {
            Self::Leader => is_leader(member),
            Self::Follower | Self::Followers => member.raft.is_some() && !is_leader(member),
            Self::Coordinators => member.raft.is_some(),
            Self::Node => node(member).is_some_and(|node| !node.ready.is_empty()),
            Self::Nodes => member.raft.is_none(),
            Self::Machine => false,
            Self::Region(region) => member.region == *region,
            Self::Processes(ids) => ids.contains(&member.id),
        };
        let mut found: Vec<&Member> = members.iter().filter(fits).collect();

        let needed = match self {
            Self::Machine => 0,
            Self::Processes(ids) => ids.len(),
            _ => 1,
        };

        if found.len() < needed {
            let known =
                Vec::from_iter(members.iter().map(|member| format!("{} in {}", member.id, member.region)));
            return Err(format!(
                "the target \"{self}\" is not found among {}: name another",
                known.join(", ")
            ));
        }

        if matches!(self, Self::Follower | Self::Node) {
            let first = random as usize % found.len();
            found.rotate_left(first);
            found.sort_by_key(|member| node(member).is_some_and(|node| !node.is_busy));
            found.truncate(1);
        }

        Ok(found.into_iter().map(|member| member.id.clone()).collect())
    }
}
