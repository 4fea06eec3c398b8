//! `helixflow coordinator list`: a table, or JSON for scripts. JSON keys are added, never renamed.

use anyhow::Context;
use comfy_table::Table;
use helixflow_proto::v1;
use serde::Serialize;

use crate::context::endpoint::Target;
use crate::output::terminal::{self, table};

/// The coordinators of the cluster.
#[derive(Debug, Serialize)]
struct Group {
    /// Null when no leader is known.
    leader: Option<u64>,
    last_index: u64,
    leader_regions: Vec<String>,
    members: Vec<Member>,
    warnings: Vec<String>,
}

/// One member.
#[derive(Debug, Serialize)]
struct Member {
    id: u64,
    region: String,
    role: String,
    grpc: String,
    raft: String,
    /// Null when the leader does not report it.
    matched_index: Option<u64>,
    /// Log entries that the leader has not yet replicated to the member; null as above.
    lag: Option<u64>,
    /// Time since the leader's last contact with the member; null as above, or when there was none.
    #[serde(rename = "heard_age_ms")]
    last_contact_ms: Option<u64>,
    feature_level: u64,
}

impl From<v1::ListCoordinatorsResponse> for Group {
    fn from(wire: v1::ListCoordinatorsResponse) -> Self {
        let last_index = wire.last_index;
        Self {
            leader: (wire.leader != 0).then_some(wire.leader),
            last_index,
            leader_regions: wire.leader_regions,
            members: wire.members.into_iter().map(|entry| member(entry, last_index)).collect(),
            warnings: wire.warnings,
        }
    }
}

fn member(wire: v1::GroupMember, last_index: u64) -> Member {
    let v1::CoordinatorMember { id, region, grpc, raft } = wire.member.clone().unwrap_or_default();
    let lag = wire.matched_index.map(|matched| last_index.saturating_sub(matched));
    let v1::GroupMember { role, matched_index, heard_age_ms: last_contact_ms, feature_level, .. } = wire;
    Member { id, region, role, grpc, raft, matched_index, lag, last_contact_ms, feature_level }
}

pub(crate) fn run(json: bool, target: &Target) -> anyhow::Result<()> {
    let connection = target.open()?;
    let group = Group::from(connection.wait(connection.client.coordinators())?);
    if json {
        return terminal::line(serde_json::to_string_pretty(&group).context("encoding the list")?);
    }

    terminal::line(members(&group))?;
    if !group.leader_regions.is_empty() {
        terminal::line(format_args!("\npreferred leader regions: {}", group.leader_regions.join(", ")))?;
    }

    for warning in &group.warnings {
        terminal::line(format_args!("\nwarning: {warning}"))?;
    }

    Ok(())
}

fn members(group: &Group) -> Table {
    let mut table =
        table(&["coordinator", "region", "role", "lag", "last contact", "feature level", "grpc", "raft"]);
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "–".to_owned());
    for m in &group.members {
        table.add_row([
            format!("coordinator-{}", m.id),
            m.region.clone(),
            m.role.clone(),
            or_dash(m.lag.map(|lag| lag.to_string())),
            or_dash(m.last_contact_ms.map(|age| format!("{:.1} s ago", age as f64 / 1000.0))),
            m.feature_level.to_string(),
            m.grpc.clone(),
            m.raft.clone(),
        ]);
    }

    table
}
