//! Reads the statuses of replicas for the commands that wait. Only the coordinator decides whether a replica is ready.

use anyhow::Context;
use helixflow_proto::v1::{PlacedReplica, ReplicaStatus};

/// Returns the status of a replica. A command would wait for ever for one without a status, so that is an error.
pub(crate) fn status_of(replica: &PlacedReplica) -> anyhow::Result<&ReplicaStatus> {
    replica.status.as_ref().context(
        "the coordinator runs an earlier release than this command, which cannot follow its replicas: upgrade the coordinators first",
    )
}

/// Returns the number of these replicas that answer requests.
pub(crate) fn count_ready<'a>(
    replicas: impl IntoIterator<Item = &'a PlacedReplica>,
) -> anyhow::Result<usize> {
    let mut ready = 0;
    for replica in replicas {
        ready += usize::from(status_of(replica)?.is_ready);
    }

    Ok(ready)
}
