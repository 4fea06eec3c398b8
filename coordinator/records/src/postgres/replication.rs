//! Sets up full-mesh logical replication between the databases.

use std::collections::BTreeSet;

use helixflow_env::Disk;
use helixflow_model::Region;

use super::peer::{Administrator, ReplicationPeer, escape};
use super::{DatabaseError, name_errors};
use crate::PostgresConfig;
use crate::entry::digest;

/// So many characters of a region are in a name, which has at most 63.
const NAME_CHARACTERS: usize = 32;
/// A subscriber reconnects at once the first time, and may take its slot again before the slot is dropped.
const DROP_ATTEMPTS: u32 = 5;
/// Matches every [`channel_name`], and nothing that needs quotes.
pub(super) const CHANNEL_PATTERN: &str = "^helixflow_[a-z0-9_]+_[0-9a-f]{8}$";

/// Lets each database receive the records of all others. It repairs what is missing, also after a database was created anew, and
/// leaves the rest alone. Returns the sources and targets that it has joined.
pub async fn replicate(
    config: &PostgresConfig,
    administrator: &Administrator,
    disk: &dyn Disk,
) -> Result<Vec<(Region, Region)>, DatabaseError> {
    let peers = open_all(config, administrator, disk).await?;
    let mut joined = Vec::new();
    for source in &peers {
        for target in peers.iter().filter(|target| target.region != source.region) {
            if join(source, target).await? {
                joined.push((source.region.clone(), target.region.clone()));
            }
        }
    }

    Ok(joined)
}

/// Drops the subscriptions, slots and publications of regions that are not in the configuration. Returns their names with the
/// regions of the databases that had them.
pub async fn prune(
    config: &PostgresConfig,
    administrator: &Administrator,
    disk: &dyn Disk,
) -> Result<BTreeSet<(Region, String)>, DatabaseError> {
    let peers = open_all(config, administrator, disk).await?;
    let used: BTreeSet<String> = peers
        .iter()
        .flat_map(|source| peers.iter().map(|target| channel_name(&source.region, &target.region)))
        .collect();

    let channels = format!(
        "SELECT name::text FROM (
             SELECT subname FROM pg_subscription JOIN pg_database ON pg_database.oid = subdbid WHERE datname = current_database()
             UNION SELECT slot_name FROM pg_replication_slots WHERE database = current_database()
             UNION SELECT pubname FROM pg_publication
         ) AS channels (name) WHERE name::text ~ '{CHANNEL_PATTERN}'"
    );

    let mut dropped = BTreeSet::new();
    for peer in &peers {
        for name in peer.names(&channels).await?.into_iter().filter(|name| !used.contains(name)) {
            unsubscribe(peer, &name).await?;
            drop_slot(peer, &name).await?;
            peer.run(&format!("DROP PUBLICATION IF EXISTS {name}")).await?;
            dropped.insert((peer.region.clone(), name));
        }
    }

    Ok(dropped)
}

async fn open_all(
    config: &PostgresConfig,
    administrator: &Administrator,
    disk: &dyn Disk,
) -> Result<Vec<ReplicationPeer>, DatabaseError> {
    let mut peers = Vec::new();
    for database in &config.databases {
        peers.push(
            ReplicationPeer::open(config, database, administrator, disk)
                .await
                .map_err(name_errors(database))?,
        );
    }

    Ok(peers)
}

/// Drops a slot if it exists, and disconnects its subscriber for that.
async fn drop_slot(source: &ReplicationPeer, name: &str) -> Result<(), DatabaseError> {
    let slot = format!("pg_replication_slots WHERE slot_name = '{name}'");
    let drop = format!(
        "SELECT pg_terminate_backend(active_pid, 10000) FROM {slot}; SELECT pg_drop_replication_slot(slot_name) FROM {slot}"
    );

    for _ in 1..DROP_ATTEMPTS {
        if source.run(&drop).await.is_ok() {
            return Ok(());
        }
    }

    source.run(&drop).await
}

/// Drops a subscription if it exists, without a connection to its publisher.
async fn unsubscribe(target: &ReplicationPeer, name: &str) -> Result<(), DatabaseError> {
    if target.has(&format!("pg_subscription WHERE subname = '{name}'")).await? {
        target.run(&format!("ALTER SUBSCRIPTION {name} DISABLE")).await?;
        target.run(&format!("ALTER SUBSCRIPTION {name} SET (slot_name = NONE)")).await?;
        target.run(&format!("DROP SUBSCRIPTION {name}")).await?;
    }
    Ok(())
}

/// Returns the name of the publication, the slot and the subscription for one direction.
pub(super) fn channel_name(source: &Region, target: &Region) -> String {
    let spell = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '_' };
    let readable: String = format!("{source}_to_{target}").chars().map(spell).take(NAME_CHARACTERS).collect();
    let hash = digest(&[source.as_str().as_bytes(), target.as_str().as_bytes()]) as u32;
    format!("helixflow_{readable}_{hash:08x}")
}

/// Returns whether the first copy of a table can never finish. PostgreSQL drops the copy's slot before it commits the copy's end, so a crash
/// of the subscriber in between leaves the table waiting for that slot, and without any new rows.
async fn has_stuck_copy(
    source: &ReplicationPeer,
    target: &ReplicationPeer,
    name: &str,
) -> Result<bool, DatabaseError> {
    let awaited_slots = format!(
        "SELECT format('pg_%s_sync_%s_', srsubid, srrelid) FROM pg_subscription_rel JOIN pg_subscription ON oid = srsubid
         WHERE subname = '{name}' AND srsubstate = 'f'"
    );
    for prefix in target.names(&awaited_slots).await? {
        if !source.has(&format!("pg_replication_slots WHERE starts_with(slot_name, '{prefix}')")).await? {
            return Ok(true);
        }
    }

    Ok(false)
}

/// Lets `target` receive the rows of `source` that may be in its region. Returns false if it does already.
async fn join(source: &ReplicationPeer, target: &ReplicationPeer) -> Result<bool, DatabaseError> {
    let name = channel_name(&source.region, &target.region);
    let region = &target.region;
    let slot = format!("pg_replication_slots WHERE slot_name = '{name}'");
    let is_subscribed = target.has(&format!("pg_subscription WHERE subname = '{name}'")).await?;
    let connection = escape(&source.connection_string);
    if is_subscribed
        && source.has(&format!("{slot} AND wal_status <> 'lost'")).await?
        && !has_stuck_copy(source, target, &name).await?
    {
        if source.has(&format!("{slot} AND NOT active")).await? {
            // The password or the address may have changed.
            target.run_secret(&format!("ALTER SUBSCRIPTION {name} CONNECTION E'{connection}'")).await?;
            target.run(&format!("ALTER SUBSCRIPTION {name} ENABLE")).await?;
        }
        return Ok(false);
    }

    unsubscribe(target, &name).await?;
    drop_slot(source, &name).await?;

    let permitted = format!("WHERE (permitted_regions IS NULL OR '{region}' = ANY (permitted_regions))");
    let publish = format!(
        "DROP PUBLICATION IF EXISTS {name};
         CREATE PUBLICATION {name} FOR TABLE helixflow.usage {permitted}, helixflow.audit {permitted}
         WITH (publish = 'insert', publish_via_partition_root = true)"
    );
    source.run(&publish).await?;

    // A subscription that makes its slot itself waits for ever if both databases are on one server.
    source.run(&format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')")).await?;

    // With the default of asynchronous commits, a crash in the half second after the first copy would leave it stuck.
    let subscribe = format!(
        "CREATE SUBSCRIPTION {name} CONNECTION E'{connection}' PUBLICATION {name} WITH (create_slot = false, synchronous_commit = local)"
    );
    let subscribed = target.run_secret(&subscribe).await;

    if subscribed.is_err() && !target.has(&format!("pg_subscription WHERE subname = '{name}'")).await? {
        // A slot that nobody reads keeps the server's log from being removed.
        drop_slot(source, &name).await?;
    }

    subscribed.map(|()| true)
}
