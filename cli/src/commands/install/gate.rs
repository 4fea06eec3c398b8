//! The check before a coordinator's upgrade: the cluster must be able to do without it for a moment.

use helixflow_client::{Client, ClientOptions};
use helixflow_coordinator::CoordinatorConfig;
use helixflow_env::Env;
use helixflow_env::net::Tls;
use helixflow_proto::v1::{GroupMember, ListCoordinatorsResponse};

use crate::context::endpoint::runtime;

/// A member that the leader has not heard for this long is down. The slowest timings have several heartbeats in it.
const MAX_SILENCE_MS: u64 = 5000;
/// A member that lacks more log entries is catching up. A busy cluster has a few on their way.
const MAX_LAG: u64 = 100;

/// Asks the coordinator of this machine for the members, with its own certificate.
pub(super) fn list_members(
    config: &CoordinatorConfig,
    env: &Env,
) -> anyhow::Result<ListCoordinatorsResponse> {
    let tls = Tls::of_process(config.tls.as_ref(), &config.data_dir, &env.disk)?;
    let env = tls.into_iter().fold(env.clone(), |env, tls| env.with_tls(tls));
    let address = config.grpc.advertised(config.grpc.listen);

    runtime()?.block_on(async {
        let client = Client::new(&env, &[address], ClientOptions::default())?;
        Ok(client.coordinators().await?)
    })
}

/// Describes each other member that is down or catching up.
pub(super) fn hindrances(group: &ListCoordinatorsResponse, own: u64) -> Vec<String> {
    if group.leader == 0 && group.members.len() > 1 {
        return vec!["the coordinators have no leader".to_owned()];
    }

    let hindrance = |entry: &GroupMember| {
        let id = entry.member.as_ref()?.id;
        if id == own || id == group.leader {
            return None;
        }

        let lag = group.last_index.saturating_sub(entry.matched_index.unwrap_or(0));
        if entry.heard_age_ms.is_none_or(|age| age > MAX_SILENCE_MS) {
            Some(format!("coordinator-{id} is down"))
        } else {
            (entry.role == "learner" || lag > MAX_LAG).then(|| format!("coordinator-{id} is catching up"))
        }
    };

    group.members.iter().filter_map(hindrance).collect()
}

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::CoordinatorMember;

    use super::*;

    fn member(id: u64, role: &str, matched_index: u64, heard_age_ms: Option<u64>) -> GroupMember {
        GroupMember {
            member: Some(CoordinatorMember { id, ..CoordinatorMember::default() }),
            role: role.to_owned(),
            matched_index: Some(matched_index),
            heard_age_ms,
            ..GroupMember::default()
        }
    }

    #[test]
    fn only_another_member_that_is_down_or_behind_holds_an_upgrade_up() {
        let members = vec![
            member(1, "leader", 1000, None),
            member(2, "voter", 0, Some(60_000)),
            member(3, "voter", 998, Some(200)),
            member(4, "voter", 1000, Some(60_000)),
            member(5, "voter", 10, Some(200)),
            member(6, "learner", 1000, Some(200)),
        ];
        let group = ListCoordinatorsResponse { leader: 1, last_index: 1000, members, ..Default::default() };

        assert_eq!(
            hindrances(&group, 2),
            ["coordinator-4 is down", "coordinator-5 is catching up", "coordinator-6 is catching up"]
        );
        assert_eq!(
            hindrances(&ListCoordinatorsResponse { leader: 0, ..group }, 2),
            ["the coordinators have no leader"]
        );
    }
}
