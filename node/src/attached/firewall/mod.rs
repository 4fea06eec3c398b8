//! The engines' firewall: a table of nftables that lets only a replica's peers connect to its engine.
//!
//! For example, replica 7 is a group on nodes 1 and 2. Before node 1 starts its engine, it draws a group id for it, and loads rules for
//! the sockets of that id. It asks node 2 for the addresses of its machine, and admits those. The engine's ports are random, so the rules
//! go by their owner. The node keeps all this in a file, from which its next process goes on. The table goes with the last engine.
//!
//! ```text
//! table      the engines and their peers; pure
//! ruleset    the rules for such a table; pure
//! nft        loads and removes rules
//! addresses  the addresses of this machine, and those of the peers
//! ```
#![expect(clippy::disallowed_methods, reason = "engines work with real files")]

mod addresses;
mod nft;
mod ruleset;
mod table;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use helixflow_env::Env;
use helixflow_model::{RankNode, ReplicaId};
use tokio::sync::{Mutex, Notify};
use tokio::time::Instant;

use self::addresses::PeerAddresses;
pub(crate) use self::addresses::own_addresses;
use self::table::FirewallTable;
use crate::attached::process::container::node_label;
use crate::attached::process::user::EngineUser;
use crate::background;
use crate::config::NodeConfig;

/// The file with the table, in the node's data directory. Rules may be loaded only while it exists.
const TABLE_FILE: &str = "engine-firewall.json";
/// How often the node checks that its rules are still loaded. A restart of the machine's own firewall flushes all tables.
const RELOAD_CHECK: Duration = Duration::from_secs(5);
/// The first of the engines' group ids. They lie between those of containers and those that systemd reserves.
const FIRST_GROUP: u32 = 0x7100_0000;
/// The number of those ids. They are drawn at random, since several nodes may share a machine.
const GROUPS: u64 = 1 << 24;

/// The firewall of one node.
pub(crate) struct EngineFirewall {
    is_on: bool,
    data_dir: PathBuf,
    /// How long a node stays a peer after its replica has been removed, since that replica still drains and hands over.
    linger: Duration,
    env: Env,
    started: Instant,
    addresses: PeerAddresses,
    state: Mutex<State>,
    /// Tells of an engine that is about to start.
    pub(super) changed: Notify,
}

struct State {
    table: FirewallTable,
    /// The table as its file has it.
    saved: FirewallTable,
    /// The engines that have no folder yet, for as long as their [`Protection`] exists.
    starting: BTreeMap<String, Arc<()>>,
    /// The rules that this process has loaded, and when it last saw them in the kernel.
    loaded: Option<(String, Instant)>,
}

/// The rules of an engine that is about to start. From then on, they last as long as the engine's folder.
pub(super) struct Protection {
    /// The primary group id with which the engine has to run.
    pub(super) group: u32,
    _starting: Arc<()>,
}

/// Returns the name of a node's table, which no other node of the machine has.
fn table_name(data_dir: &Path) -> String {
    node_label(data_dir).replace(".node=", "_")
}

/// Removes the rules of a node that has no engines any more. Blocks.
pub(crate) fn remove_firewall(data_dir: &Path) -> io::Result<()> {
    let file = data_dir.join(TABLE_FILE);
    if !file.exists() {
        return Ok(());
    }

    nft::load(&ruleset::removal(&table_name(data_dir)))?;
    fs::remove_file(file)
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Returns why the firewall would not work on this machine, and changes nothing. Blocks.
pub(crate) fn check_firewall(config: &NodeConfig) -> io::Result<()> {
    let uid = engine_uid(config)?;
    nft::check_syn_cookies()?;

    let mut table = FirewallTable::default();
    table.add("check".to_owned(), uid, FIRST_GROUP, &[]);
    nft::check(&ruleset::rules(&table_name(&config.data_dir), &table))
}

/// Returns the id of the engines' user, which must not be able to change its group or the rules.
fn engine_uid(config: &NodeConfig) -> io::Result<u32> {
    let user = config.engine_user.as_deref().map(EngineUser::find).transpose()?;
    let own = rustix::process::geteuid().as_raw();

    match user.map(|user| user.ids().0) {
        Some(uid) if uid != 0 && uid != own => Ok(uid),
        _ => Err(io::Error::other(
            "engine_firewall needs an engine_user that is neither root nor the node's own user",
        )),
    }
}

impl EngineFirewall {
    pub(super) fn new(config: &NodeConfig, env: &Env) -> Self {
        let file = fs::read(config.data_dir.join(TABLE_FILE));
        let table: FirewallTable =
            file.ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();

        Self {
            is_on: config.engine_firewall,
            data_dir: config.data_dir.clone(),
            linger: config.drain_timeout(),
            env: env.clone(),
            started: Instant::now(),
            addresses: PeerAddresses::new(config, env),
            state: Mutex::new(State { saved: table.clone(), table, starting: BTreeMap::new(), loaded: None }),
            changed: Notify::new(),
        }
    }

    /// Whether there are rules to keep or to remove.
    pub(super) fn is_in_use(&self) -> bool {
        self.is_on || self.data_dir.join(TABLE_FILE).exists()
    }

    /// Whether the engine with this folder is behind rules that are loaded.
    pub(super) async fn protects(&self, engine: &str) -> bool {
        let state = self.state.lock().await;
        self.is_on && state.loaded.is_some() && state.table.engines.contains_key(engine)
    }

    /// Closes the ports of an engine before it starts. If that fails, the engine must not start.
    pub(super) async fn protect(
        &self,
        config: &NodeConfig,
        engine: &str,
        peers: &[RankNode],
    ) -> io::Result<Protection> {
        // A machine that cannot load rules gets no file either, which it could not clean up.
        let checked = config.clone();
        blocking(move || check_firewall(&checked)).await?;

        let uid = engine_uid(config)?;
        let group = FIRST_GROUP + (self.env.random.next_u64() % GROUPS) as u32;
        let starting = Arc::new(());

        let mut state = self.state.lock().await;
        state.starting.insert(engine.to_owned(), Arc::clone(&starting));
        state.table.add(engine.to_owned(), uid, group, peers);
        self.changed.notify_one();

        self.load(&mut state).await?;
        Ok(Protection { group, _starting: starting })
    }

    /// Brings the rules into line with the engines and their peers. `list_engines` returns the replica of each engine's folder, if it has one.
    pub(super) async fn follow(
        &self,
        list_engines: impl Future<Output = Option<BTreeMap<String, Option<ReplicaId>>>>,
        peers: &BTreeMap<ReplicaId, Vec<RankNode>>,
    ) -> io::Result<()> {
        let nodes = {
            let mut state = self.state.lock().await;
            let State { table, starting, .. } = &mut *state;

            // An engine has its folder before its protection is dropped. Read in this order, one of the two lists always has it.
            starting.retain(|_, protection| Arc::strong_count(protection) > 1);
            let engines = list_engines.await.ok_or(io::ErrorKind::Interrupted)?;
            table.engines.retain(|name, _| starting.contains_key(name) || engines.contains_key(name));

            for (engine, replica) in &engines {
                // An engine that drains or sleeps keeps the peers that it had.
                if let Some(peers) = replica.and_then(|replica| peers.get(&replica)) {
                    table.set_peers(engine, peers, self.started.elapsed(), self.linger);
                }
            }

            self.load(&mut state).await?;
            table_nodes(&state.table)
        };

        // A silent peer must not delay the start of an engine, so the lock is not held meanwhile.
        let answers = self.addresses.refresh(&nodes).await;

        let mut state = self.state.lock().await;
        for answer in answers {
            state.table.learn(&answer);
        }
        self.load(&mut state).await
    }

    /// Removes the rules, once all engines have been stopped.
    pub(crate) async fn close(&self) -> io::Result<()> {
        let mut state = self.state.lock().await;
        state.table = FirewallTable::default();
        self.load(&mut state).await
    }

    /// Saves the table and loads its rules, as far as they have changed or are gone.
    async fn load(&self, state: &mut State) -> io::Result<()> {
        let data_dir = self.data_dir.clone();
        if state.table.engines.is_empty() {
            state.loaded = None;
            state.saved = FirewallTable::default();
            return blocking(move || remove_firewall(&data_dir)).await;
        }

        // The file comes first, so that whoever cleans up after a crash knows of the rules.
        if state.saved != state.table {
            let file = data_dir.join(TABLE_FILE);
            let text = serde_json::to_vec_pretty(&state.table)?;
            blocking(move || {
                fs::write(file.with_extension("tmp"), text)
                    .and_then(|()| fs::rename(file.with_extension("tmp"), file))
            })
            .await?;
            state.saved = state.table.clone();
        }

        let name = table_name(&data_dir);
        let rules = if self.is_on { ruleset::rules(&name, &state.table) } else { ruleset::removal(&name) };

        let seen = state.loaded.as_ref().filter(|(loaded, _)| *loaded == rules).map(|(_, seen)| *seen);
        if seen.is_some_and(|seen| !self.is_on || seen.elapsed() < RELOAD_CHECK) {
            return Ok(());
        }

        state.loaded = None;
        let text = rules.clone();
        blocking(move || if seen.is_some() && nft::has_table(&name) { Ok(()) } else { nft::load(&text) })
            .await?;

        state.loaded = Some((rules, Instant::now()));
        Ok(())
    }
}

/// Returns the gRPC address of each peer of any engine, by its uuid.
fn table_nodes(table: &FirewallTable) -> BTreeMap<String, String> {
    let peers = table.engines.values().flat_map(|engine| &engine.peers);
    peers.map(|(uuid, peer)| (uuid.clone(), peer.endpoint.clone())).collect()
}

async fn blocking(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    background::run(work).await.unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into()))
}
