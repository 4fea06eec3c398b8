//! The kinds of problems. `make reference` writes a section of the troubleshooting page from each comment.

use super::ProblemSeverity;

/// The stable name of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumString, strum::VariantArray)]
pub enum ProblemKind {
    /// Critical. A model should have replicas, but none of them takes requests. A first start is no problem. Nor is downtime that an
    /// admin has allowed, by `--allow-downtime`, by `max_unavailable` or by scaling from zero, until it outlasts the model's measured start by a quarter
    /// and a minute. Next step: if a replica is starting, wait for it. If one has failed, `helixflow logs MODEL` shows the engine's
    /// error. If none is placed, `helixflow plan` says why no node fits.
    ModelUnavailable,
    /// An engine has failed after it was ready. Its node starts it again, with an empty cache. The problem names only the type of the
    /// engine's error, whose text may quote a prompt. It is notified at once, and lasts until an hour after the last crash. Next step:
    /// read `helixflow logs MODEL`. If the engine was killed by signal 9 without an error, look for the kernel's out-of-memory killer in
    /// `journalctl -k` on its machine.
    EngineCrashed,
    /// A model answers, but with fewer replicas than it should have, because one has failed, starts again, or fits on no node. Next
    /// step: `helixflow status` shows each replica's phase and error, and `helixflow plan` says why no node fits.
    ReplicasMissing,
    /// A replica runs, but gets no requests. One of its GPUs is quarantined or too hot, no gateway can connect to its node, or it
    /// lacks a prefill replica. This is notified after five minutes. Next step: `helixflow status` shows the state of the node and of
    /// each GPU.
    ReplicaNotRouted,
    /// A replica keeps failing a quick check that its version has passed before. It leaves the routing, its caches are cleared, and then it
    /// is restarted. If that has not helped, or several replicas fail alike, it gets requests only while no other replica passes. Next step:
    /// `helixflow model test MODEL` shows what each replica answers. If only this one fails, drain its node and check the GPUs. If all do, try
    /// `helixflow model restart MODEL --clear-cache`.
    ReplicaFailsChecks,
    /// A replica takes at least four times as long for a token as the others of its version on the same kind of GPU, at a like batch size and context. Its
    /// conversations move, and it gets only the requests that the others cannot take. Next step: look for a throttled GPU or another
    /// process on its node. `helixflow model restart MODEL replica-7` gives it a new engine.
    ReplicaSlow,
    /// The last start of a model has failed, and it has no replica now. Next step: correct what the error names, and apply the
    /// deployment again.
    StartFailed,
    /// A new version failed during its rollout, so the model has returned to the version before. Next step: correct the deployment,
    /// and apply it again.
    RolledBack,
    /// The new version of a model is worse for agents than the version before, and keeps serving. Next step: return with
    /// `helixflow model rollback MODEL`, or apply the deployment again to accept the version.
    Regression,
    /// An engine of a new version has crashed during its rollout, which replaces no further replica. Both versions keep serving, and a
    /// second crash that no blocked request explains rolls the version back. Next step: read `helixflow logs MODEL`. Then return with
    /// `helixflow model rollback MODEL`, or go on with `helixflow model resume MODEL`.
    RolloutHalted,
    /// A rollout has started no replica for half an hour, or for the model's measured start if that is longer. Next step:
    /// `helixflow plan` says what it waits for. Free GPUs, raise `max_unavailable`, or return with `helixflow model rollback MODEL`.
    RolloutStalled,
    /// A replica stays on a drained node, and no replacement has started for half an hour, or for the model's measured start if that is
    /// longer. Next step: free GPUs on another node, or end the drain with `helixflow node uncordon NODE`.
    /// `helixflow node drain NODE --force` evicts every replica but a model's last one.
    DrainStalled,
    /// A deployment has a setting that `apply` would refuse, as after an upgrade or a rollback. Next step: correct the setting that the
    /// problem names, and apply the deployment again.
    InvalidDeployment,
    /// A stored recipe has a value that `recipe add` would refuse, because it can never work. The rest of the recipe applies. Next step:
    /// print the recipe with `helixflow recipe show NAME`, correct it, and add it again.
    InvalidRecipe,
    /// The engines of a model have memory for less than 131,072 tokens of context, and for clearly less than was estimated. Clients are told
    /// the real length, so coding agents compact often. Next step: make room with an FP8 cache, more `gpus` or a smaller variant;
    /// `helixflow model rollout MODEL --dry-run` names the tuning. To accept the length, set it as the deployment's `context`.
    ShortContext,
    /// Replicas cannot load a LoRA adapter, so its requests fail. Next step: correct the adapter's files and add it again, or remove it.
    AdapterFailed,
    /// In the last quarter of an hour, a model had four fifths or more of the people that its replicas carry. With more people, their
    /// conversations evict each other, and the waits grow steeply. This is notified after 5 minutes. Next step:
    /// `helixflow model capacity MODEL` shows what a host tier, an FP8 cache or another replica would change.
    ModelNearCapacity,
    /// Advice. A fifth or more of the tokens that a replica computes had been in its KV cache before. Next step: add or enlarge a tier
    /// with `kv_cache` in the deployment.
    CacheTooSmall,
    /// A replica serves without the disk tier of its KV cache, because the node could not write to `kv_cache_dir` when the engine started.
    /// Next step: the node's log has the error. Repair or replace the drive. The engine's next start, as by
    /// `helixflow model restart MODEL`, uses the tier again.
    CacheDiskFailed,
    /// Advice. A node was restarted with other settings for an engine, or with a release that ships other ones. The engine keeps running
    /// with the old settings, since its start may take long. Next step: at a quiet time, run `helixflow model restart MODEL`.
    EngineAwaitsRestart,
    /// A GPU cannot compute, or may compute wrongly, so it is quarantined. Its replicas get no requests, and move if there is room. This is
    /// notified at once. Next step: do what the problem names, which is mostly a reset of the GPU or a reboot. If the GPU then stays out,
    /// run `helixflow node recheck NODE`.
    GpuFailed,
    /// A GPU works, but is far slower than the others, has broken links, or has had errors. Its replicas keep serving, and those on a
    /// draining GPU move if there is room. Next step: do what the problem names, and then run `helixflow node recheck NODE`.
    GpuSuspect,
    /// A GPU is beyond its temperature limit. Its replicas get requests only if no other one can answer, and move if there is room. This is
    /// notified after five minutes. Next step: check the machine's fans and the temperature of its air.
    GpuOverheated,
    /// Advice. A GPU has had a harmless Xid within the last hour, stays close to its temperature limit, or is on its way back to service.
    /// Next step: none is needed. `helixflow node recheck NODE` clears the notice if its cause has ended.
    GpuNotice,
    /// A node has not reported for a whole lease. A node that an admin has drained may be off. Its engines may still be healthy, so its
    /// models displace others only after five minutes, or after their measured start. Next step: start the machine and its
    /// node, and check its network. If it will stay away, `helixflow node drain NODE --force` ends that wait. If it is gone for good, run
    /// `helixflow node remove NODE`.
    NodeLost,
    /// A node reports, but no coordinator can connect to its address. Next step: correct `grpc.advertise` in its configuration, and open
    /// its port in the firewall.
    NodeUnreachable,
    /// A node has no free file descriptor, so it cannot open connections to its engines. They keep running, and requests go to other
    /// replicas. Next step: raise the limit, which is `LimitNOFILE` of its systemd unit, and restart the node. It adopts its engines.
    NodeOutOfFiles,
    /// A coordinator cannot talk to a node or to another coordinator, although a third one reaches both. A node's reports and requests take
    /// the detour through that one. Next step: check the cable, the routes and the firewall between the two machines.
    LinkBroken,
    /// Two machines claim to be the same node, as after cloning a disk. Next step: stop the clone, delete its `data_dir` and its
    /// configuration, and join it with a new token.
    DuplicateNode,
    /// The coordinators of a region are silent, so the region has been failed over. Next step: bring its coordinators back. If it will
    /// stay away, run `helixflow region drain REGION`.
    RegionLost,
    /// A power budget covers no node, is below what the GPUs need at their lowest clocks, or is partly reserved for nodes that do not
    /// report. This is notified after 15 minutes. Next step: compare the budget with `helixflow power list`.
    PowerBudgetNotMet,
    /// Critical. A coordinator has no contact with a majority of the voters. Ready replicas keep serving, but nothing is placed, replaced
    /// or changed. Each such coordinator sends this notification itself. It is only a warning if the others still have a majority, as when
    /// one link to the leader is broken. Next step: start the missing coordinators, and check the network between them. Use
    /// `helixflow coordinator recover` only if they are lost for good.
    NoQuorum,
    /// A coordinator does not answer the others, so the cluster tolerates one fault less. This is notified after 15 minutes, which
    /// leaves time for a reboot. Next step: start it. If it is gone for good, run `helixflow coordinator remove ID`, and add another.
    CoordinatorDown,
    /// A coordinator gets Raft messages that are meant for another one, or for its earlier data. Next step: remove the old member with
    /// `helixflow coordinator remove ID`, and let this one join under a new id.
    CoordinatorReplaced,
    /// Critical. A coordinator runs, but belongs to no cluster yet. Next step: make a cluster with `helixflow cluster bootstrap`, or add
    /// the coordinator to one with `helixflow coordinator add`.
    NotInCluster,
    /// Advice. An even number of voters tolerates no more faults than one voter fewer. Next step: add a coordinator, or remove one.
    EvenVoters,
    /// Advice. One region has half of the voters or more, so its loss would end the quorum. Next step: add voters in other regions. Two
    /// regions need a witness in a third.
    QuorumInOneRegion,
    /// The round trip between the coordinators is too long for their heartbeats and election timeouts. Next step: set the `timings` that
    /// the problem names on every coordinator.
    TimingsTooShort,
    /// Advice. The leader could not be asked which replicas it cannot place, so the list may lack such problems. Next step: ask again
    /// after the election.
    PlanUnknown,
    /// Critical. The replicated state breaks one of its own rules, which is a bug. Next step: make a backup, and report it with
    /// `helixflow support-bundle`.
    InvalidState,
    /// The data directory of a coordinator or a node has less than 512 MiB of free space. A coordinator stops recording usage at
    /// 128 MiB, and refuses writes at 64 MiB. Next step: free disk space.
    DiskLow,
    /// Each of a coordinator's last three test writes took a second or more, or the last one failed. Slow disks delay every change and
    /// cause elections. It is critical if a majority of the voters needs five seconds or cannot write, and is notified after five
    /// minutes. Next step: give `data_dir` a local SSD that downloads and the engines' caches do not use, and check `journalctl -k` for
    /// errors of the disk.
    DiskSlow,
    /// A coordinator cannot write its usage and audit records, and loses them if it restarts. Next step: check its disk.
    RecordsStalled,
    /// The leader's last scheduled backup has failed. It tries again every 30 s, and this is notified after 15 minutes. Next step: check
    /// the address and the credentials of `backups.store` on every coordinator. If it names a coordinator, the backup in that one's
    /// `data_dir` has failed: check its disk.
    BackupsFailing,
    /// Advice. All coordinators run on one machine, and their only backups are there too. If that machine's disk fails, the models, the
    /// keys and the CA are lost. Next step: set `backups.store` to an object store or a mounted share, or let a coordinator join on
    /// another machine.
    BackupsOnOneMachine,
    /// Advice. The cluster was restored or recovered within the last day, so it may lack the latest changes. After a restore, keys that
    /// were revoked since the backup work again. Next step: check `helixflow key list`, and apply your deployments again.
    ClusterRecovered,
    /// Advice. The cluster was restored while the original was running. It never takes the original's nodes, stores no scheduled backups,
    /// and sends no notifications. Next step: to replace the original, stop its coordinators, and restore again.
    RestoreRehearsal,
    /// A coordinator from before `helixflow coordinator recover` has returned within the last day, and has stopped. It may have accepted
    /// changes that the cluster lacks, such as a revoked key. Next step: on its machine, run `helixflow coordinator changes --config FILE`,
    /// and repeat the changes that matter. Then move its data away, and let the machine join again.
    OldCoordinatorStopped,
    /// Critical. The cluster was restored and has taken over nodes, but the original's coordinators have returned with a quorum. A restore
    /// never stops those, so both clusters accept writes. Next step: stop the original's coordinators. Its nodes then join this cluster.
    SplitCluster,
    /// A node runs an engine that was started after the backup, or on the other side of a recovery. It keeps its GPUs, but gets no
    /// requests. Next step: apply its deployment, which adopts it without a start, or stop it with `helixflow cluster stop-unknown replica-7`.
    UnknownEngine,
    /// A machine's clock differs by more than 30 s from those of most others. Its records and logs have wrong times, and a machine that
    /// is days off cannot connect. Next step: check `timedatectl` on that machine, and turn on NTP.
    ClockSkew,
    /// A certificate of a coordinator or a node, a `public_certificate` or a CA expires soon, or has expired. The warning begins when
    /// less than 30 days and a quarter of its life are left, or 90 days for a CA. With less than 7 days and a tenth, it is critical. Next
    /// step: replace the file of a public or an external certificate, which needs no restart. The cluster renews its own certificates, so
    /// the holder's log says why that has failed. Replace the CA with `helixflow certificate rotate`.
    CertificateExpiring,
    /// A webhook or the heartbeat's monitor does not accept what it is sent. Messages are kept, and sent again. The other webhooks are
    /// notified after 15 minutes. Next step: check its URL, and try it with `helixflow notifications test`.
    WebhookFailing,
    /// A coordinator lacks a webhook or the heartbeat that another one has. Only the leader sends, so nothing goes there while that
    /// coordinator leads. This is notified after 15 minutes. Next step: give all coordinators the same `notifications`, and restart them
    /// one at a time.
    WebhookMissing,
}

impl ProblemKind {
    /// Returns the severity of such a problem, unless its rule raises it.
    pub(super) const fn severity(self) -> ProblemSeverity {
        match self {
            Self::ModelUnavailable
            | Self::NoQuorum
            | Self::NotInCluster
            | Self::InvalidState
            | Self::SplitCluster => ProblemSeverity::Critical,
            Self::CacheTooSmall
            | Self::EngineAwaitsRestart
            | Self::GpuNotice
            | Self::EvenVoters
            | Self::QuorumInOneRegion
            | Self::PlanUnknown
            | Self::BackupsOnOneMachine
            | Self::ClusterRecovered
            | Self::RestoreRehearsal => ProblemSeverity::Info,
            _ => ProblemSeverity::Warning,
        }
    }

    /// Returns how long such a problem lasts before it is notified, in multiples of the configured delay.
    pub(super) const fn delays(self) -> u32 {
        match self {
            Self::EngineCrashed | Self::GpuFailed => 0,
            // Heat, busy disks and a rush often pass by themselves.
            Self::ReplicaNotRouted | Self::GpuOverheated | Self::DiskSlow | Self::ModelNearCapacity => 5,
            // These are also a part of routine work, such as rebooting the machines in turn.
            Self::CoordinatorDown
            | Self::PowerBudgetNotMet
            | Self::BackupsFailing
            | Self::WebhookFailing
            | Self::WebhookMissing => 15,
            _ => 1,
        }
    }

    /// Whether the problem concerns the Raft group, so that `coordinator list` shows it too.
    pub const fn concerns_group(self) -> bool {
        matches!(
            self,
            Self::NoQuorum
                | Self::CoordinatorReplaced
                | Self::NotInCluster
                | Self::EvenVoters
                | Self::QuorumInOneRegion
                | Self::TimingsTooShort
        )
    }
}
