//! Baseline benchmark of openraft alone on the product's log. Three members in one process call each other directly. The
//! difference to the product's benchmark is the cost of gRPC, forwarding, the state machine and its snapshots. `make
//! bench-raft` runs it.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};
use helixflow_env::Env;
use helixflow_model::{CoordinatorId, TenantId};
use helixflow_policy::state::{Command, CommandOutcome, Proposal};
use openraft::errors::{Fatal, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, SnapshotPolicy};
use openraft_rt_tokio::TokioRuntime;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::Timings;
use crate::log::{LogLocation, LogStorage, SegmentedLog};
use crate::settings::{LogSizes, settings};
use crate::types::{LogId, Member, OpenraftSnapshot, SnapshotMeta, StoredMembership, TypeConfig, Vote};

/// Environment variables: the numbers of writers, separated by commas; the duration in milliseconds; the data folder; the output file.
const WRITERS: &str = "HELIXFLOW_BARE_WRITERS";
const MILLISECONDS: &str = "HELIXFLOW_BARE_MILLISECONDS";
const FOLDER: &str = "HELIXFLOW_BARE_FOLDER";
const OUTPUT: &str = "HELIXFLOW_BARE_OUTPUT";
/// The time before anything is counted.
const WARM_UP: Duration = Duration::from_millis(500);
/// The time limit of an election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The same as in the product's benchmark.
const VALUE_BYTES: usize = 256;

type Types = TypeConfig<TokioRuntime>;
type Raft = openraft::Raft<Types, NullMachine>;

/// A state machine that stores only its log position.
#[derive(Default)]
struct NullMachine {
    applied: Option<LogId>,
    membership: StoredMembership,
}

impl RaftStateMachine<Types> for NullMachine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = Never;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.applied = Some(entry.log_id);
            if let EntryPayload::Membership(membership) = entry.payload {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
            }

            if let Some(responder) = responder {
                responder.send(Some(CommandOutcome::Unchanged));
            }
        }

        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Never {
        Never
    }

    async fn install_snapshot(&mut self, _: &SnapshotMeta, _: Bytes) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<OpenraftSnapshot>> {
        Ok(None)
    }
}

/// A snapshot builder that is never used: the settings disable snapshots.
struct Never;

impl RaftSnapshotBuilder<Types> for Never {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<OpenraftSnapshot> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The members by their ids.
#[derive(Clone, Default)]
struct Members(Arc<Mutex<BTreeMap<CoordinatorId, Raft>>>);

impl RaftNetworkFactory<Types> for Members {
    type Network = LocalConnection;

    async fn new_client(&mut self, target: CoordinatorId, _: &Member) -> LocalConnection {
        LocalConnection { members: self.clone(), target }
    }
}

/// A connection to a member in the same process.
struct LocalConnection {
    members: Members,
    target: CoordinatorId,
}

type RpcResult<T> = Result<T, RPCError<Types>>;

impl LocalConnection {
    fn raft(&self) -> RpcResult<Raft> {
        let found = self.members.0.lock().get(&self.target).cloned();
        found.ok_or_else(|| unreachable(&io::Error::from(io::ErrorKind::NotFound)))
    }
}

fn unreachable(error: &(impl std::error::Error + 'static)) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(error))
}

impl RaftNetworkV2<Types> for LocalConnection {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<AppendResult<Types>> {
        self.raft()?.append_entries(request).await.map_err(|error| unreachable(&error))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let replies = self.raft().map(|raft| {
            let replies = raft.stream_append(input);
            replies.map(|reply| reply.map_err(|error: Fatal<Types>| unreachable(&error))).boxed()
        });
        Box::pin(std::future::ready(replies))
    }

    async fn vote(&mut self, request: VoteRequest<Types>, _: RPCOption) -> RpcResult<VoteResponse<Types>> {
        self.raft()?.vote(request).await.map_err(|error| unreachable(&error))
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        self.raft()?.pre_vote(request).await.map_err(|error| unreachable(&error))
    }

    async fn full_snapshot(
        &mut self,
        _: Vote,
        _: OpenraftSnapshot,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        Err(StreamingError::Unreachable(Unreachable::new(&io::Error::from(io::ErrorKind::Unsupported))))
    }
}

/// Starts three members with the product's log and settings, and returns the leader.
async fn leader(folder: &Path) -> Raft {
    let members = Members::default();
    let mut config = settings("bare", &Timings::default(), LogSizes::default()).expect("settings");
    config.snapshot_policy = SnapshotPolicy::Never;

    let config = Arc::new(config);
    for id in 1..=3 {
        let id = CoordinatorId(id);
        let Env { disk, random, .. } = Env::real();
        let folder = folder.join(id.0.to_string());
        disk.create_dir_all(&folder).expect("a folder");

        let segment_bytes = LogSizes::default().segment_bytes;
        let location = LogLocation { disk, random, folder, owner: id.to_string(), segment_bytes };
        let store = SegmentedLog::open(location, Handle::current()).await.expect("a log");
        let (storage, _) = LogStorage::start(store, &Handle::current()).expect("an empty log");
        let raft = Raft::new(id, Arc::clone(&config), members.clone(), storage, NullMachine::default());
        let raft = raft.await.expect("a member");
        members.0.lock().insert(id, raft);
    }

    let all: BTreeMap<_, _> = (1..=3).map(|id| (CoordinatorId(id), Member::default())).collect();
    let first = members.0.lock()[&CoordinatorId(1)].clone();
    first.initialize(all).await.expect("a new group");

    let wait = first.wait(Some(ELECTION_TIMEOUT));
    let elected =
        wait.metrics(|metrics| metrics.current_leader.is_some(), "a leader").await.expect("an election");
    let leader = elected.current_leader.expect("a leader");
    let leader = members.0.lock()[&leader].clone();

    // A new leader refuses writes until a quorum has answered it.
    let wait = leader.wait(Some(ELECTION_TIMEOUT));
    wait.metrics(|metrics| metrics.last_quorum_acked.is_some(), "a lease").await.expect("a quorum");
    leader
}

/// Returns the writes per second of this number of closed-loop writers.
async fn writes_per_second(raft: &Raft, writers: usize, measured: Duration) -> f64 {
    let begin = Instant::now() + WARM_UP;
    let end = begin + measured;
    let writing = (0..writers).map(|writer| {
        let raft = raft.clone();
        tokio::spawn(async move {
            let mut counted = 0_u32;
            while Instant::now() < end {
                let began = Instant::now();
                raft.client_write(put(writer)).await.expect("a write");
                counted += u32::from(began >= begin && Instant::now() <= end);
            }

            counted
        })
    });
    let counted = try_join_all(writing).await.expect("no panic");
    f64::from(counted.iter().sum::<u32>()) / measured.as_secs_f64()
}

fn put(writer: usize) -> Proposal {
    let tenant = TenantId::new(format!("t{writer:07}")).expect("a valid name");
    let command = Command::PutTenant { tenant, display_name: "v".repeat(VALUE_BYTES), expected: None };
    command.into()
}

fn required_variable(variable: &str) -> String {
    std::env::var(variable).unwrap_or_else(|_| panic!("{variable} is not set: run it by `make bench-raft`"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement; `make bench-raft` runs it"]
async fn bare_openraft_writes() {
    let measured = Duration::from_millis(required_variable(MILLISECONDS).parse().expect("a number"));
    let folder = tempfile::tempdir_in(required_variable(FOLDER)).expect("a folder");
    let raft = leader(folder.path()).await;
    let mut figures = BTreeMap::new();
    for writers in required_variable(WRITERS).split(',') {
        let rate = writes_per_second(&raft, writers.parse().expect("a number"), measured).await;
        figures.insert(writers.to_owned(), rate);
    }

    let text = serde_json::to_vec(&figures).expect("figures");
    Env::real()
        .disk
        .write_durably(&PathBuf::from(required_variable(OUTPUT)), &text)
        .expect("a writable output file");
    raft.shutdown().await.expect("an end");
}
