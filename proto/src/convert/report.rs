//! Telemetry reports.

use std::time::Duration;

use helixflow_model::{
    AdapterFailure, AdapterLoad, Bytes, CacheLosses, CacheReport, CertificateValidity, DataRankReport,
    DecodeSample, EngineCrash, EngineCrashes, Epoch, Eviction, FailedAttempts, GpuReport, HandoverProgress,
    KvPeer, LoadReport, ModelId, NodeId, NodeReport, NumericsClass, Permille, ProcessReport, PromptPrefix,
    RankReport, RecipeChat, Region, ReplicaShape, RequestCounts, ShardPhase, ShardReport, TierReport,
    UsedPrefix, WeightsId, Zone,
};

use super::InvalidMessage;
use super::gpu::{gpu_id, millis};
use crate::v1;

impl From<NodeReport> for v1::NodeReport {
    fn from(report: NodeReport) -> Self {
        Self {
            node: report.node.0,
            region: report.region.to_string(),
            zone: report.zone.map(String::from),
            advertise: report.advertise,
            sequence: report.sequence,
            age_ms: millis(report.age),
            weight_bytes_per_second: report.weight_rate.0,
            boards: report.gpus.into_iter().map(Into::into).collect(),
            replicas: report.replicas.into_iter().map(Into::into).collect(),
            process: Some(report.process.into()),
            standby: report.standby.map(Into::into),
            power: report.power.map(Into::into),
            crashes: report.crashes.into_iter().map(Into::into).collect(),
            certificate: report.certificate.map(Into::into),
        }
    }
}

impl TryFrom<v1::NodeReport> for NodeReport {
    type Error = InvalidMessage;

    fn try_from(wire: v1::NodeReport) -> Result<Self, InvalidMessage> {
        Ok(Self {
            node: NodeId(wire.node),
            region: Region::new(wire.region).map_err(|error| InvalidMessage::new("region", error))?,
            zone: wire.zone.map(Zone::new).transpose().map_err(|error| InvalidMessage::new("zone", error))?,
            advertise: wire.advertise,
            sequence: wire.sequence,
            age: Duration::from_millis(wire.age_ms),
            weight_rate: Bytes(wire.weight_bytes_per_second),
            process: wire.process.unwrap_or_default().into(),
            power: wire.power.map(Into::into),
            crashes: wire.crashes.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            certificate: wire.certificate.map(Into::into),
            standby: wire.standby.map(TryInto::try_into).transpose()?,
            gpus: wire.boards.into_iter().map(GpuReport::try_from).collect::<Result<_, _>>()?,
            replicas: wire.replicas.into_iter().map(ShardReport::try_from).collect::<Result<_, _>>()?,
        })
    }
}

impl From<EngineCrashes> for v1::EngineCrashes {
    fn from(crashes: EngineCrashes) -> Self {
        Self {
            model: crashes.model.to_string(),
            count: crashes.count,
            first_age_ms: millis(crashes.first_age),
            last_age_ms: millis(crashes.last_age),
            last_error: crashes.last_error,
            latest: crashes.latest.into_iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::EngineCrashes> for EngineCrashes {
    type Error = InvalidMessage;

    fn try_from(wire: v1::EngineCrashes) -> Result<Self, InvalidMessage> {
        Ok(Self {
            model: ModelId::new(wire.model).map_err(|error| InvalidMessage::new("model", error))?,
            count: wire.count,
            first_age: Duration::from_millis(wire.first_age_ms),
            last_age: Duration::from_millis(wire.last_age_ms),
            last_error: wire.last_error,
            latest: wire.latest.into_iter().map(Into::into).collect(),
        })
    }
}

impl From<EngineCrash> for v1::EngineCrash {
    fn from(EngineCrash { number, version, epoch, age, blamed }: EngineCrash) -> Self {
        Self { number, version, epoch: epoch.0, age_ms: millis(age), blamed: blamed.map(|node| node.0) }
    }
}

impl From<v1::EngineCrash> for EngineCrash {
    fn from(v1::EngineCrash { number, version, epoch, age_ms, blamed }: v1::EngineCrash) -> Self {
        Self {
            number,
            version,
            epoch: Epoch(epoch),
            age: Duration::from_millis(age_ms),
            blamed: blamed.map(NodeId),
        }
    }
}

impl From<ShardReport> for v1::ReplicaReport {
    fn from(report: ShardReport) -> Self {
        Self {
            fence: Some(report.fence.into()),
            epoch: report.epoch.0,
            model: report.model.to_string(),
            version: report.version,
            phase: v1::ReplicaPhase::from(report.phase).into(),
            detail: report.detail,
            numerics_class: report.numerics.0,
            load: Some(report.load.into()),
            role: report.role.map(v1::ReplicaRole::from).unwrap_or_default().into(),
            takes_adapters: report.adapters.is_some(),
            adapters: report.adapters.into_iter().flatten().map(|adapter| adapter.0).collect(),
            was_woken: report.was_woken,
            awaits_handover: report.awaits_handover,
            handover: report.handover.map(Into::into),
            start_ms: report.start_time.map(millis),
            loading_ms: report.loading_for.map(millis),
            awaits_member: report.awaits_member,
            changed_settings: report.changed_settings,
            lacks_disk_tier: report.lacks_disk_tier,
            is_out_of_files: report.is_out_of_files,
            context: report.context,
            engine_version: report.engine_version.unwrap_or_default(),
            decode: report.decode.map(Into::into),
            reasoning_efforts: report.reasoning_efforts.map(|levels| v1::ReasoningEfforts { levels }),
            adapter_loads: report
                .adapter_loads
                .map(|loads| v1::AdapterLoads { loads: loads.into_iter().map(Into::into).collect() }),
            data_ranks: report.data_ranks.into_iter().map(Into::into).collect(),
            cache: (report.cache != CacheReport::default()).then(|| report.cache.into()),
            rank: report.rank.map(|RankReport { rank, ranks, awaits_generation, blamed }| v1::RankReport {
                rank,
                ranks,
                awaits_generation,
                blamed: blamed.map(|node| node.0),
            }),
            requests: Some(report.requests.into()),
            failures: (report.failures.count > 0).then(|| report.failures.into()),
            boards: report.gpus.into_iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::ReplicaReport> for ShardReport {
    type Error = InvalidMessage;

    fn try_from(wire: v1::ReplicaReport) -> Result<Self, InvalidMessage> {
        let phase = wire.phase();
        Ok(Self {
            fence: wire.fence.ok_or_else(|| InvalidMessage::missing("fence"))?.into(),
            epoch: Epoch(wire.epoch),
            model: ModelId::new(wire.model).map_err(|error| InvalidMessage::new("model", error))?,
            version: wire.version,
            phase: ShardPhase::try_from(phase)?,
            detail: wire.detail,
            role: v1::ReplicaRole::try_from(wire.role).ok().and_then(|role| role.try_into().ok()),
            adapters: wire.takes_adapters.then(|| wire.adapters.into_iter().map(WeightsId).collect()),
            was_woken: wire.was_woken,
            awaits_handover: wire.awaits_handover,
            handover: wire.handover.map(Into::into),
            start_time: wire.start_ms.map(Duration::from_millis),
            loading_for: wire.loading_ms.map(Duration::from_millis),
            awaits_member: wire.awaits_member,
            changed_settings: wire.changed_settings,
            lacks_disk_tier: wire.lacks_disk_tier,
            is_out_of_files: wire.is_out_of_files,
            context: wire.context,
            engine_version: Some(wire.engine_version).filter(|version| !version.is_empty()),
            decode: wire.decode.map(Into::into),
            reasoning_efforts: wire
                .reasoning_efforts
                .map(|efforts| RecipeChat::known_efforts(&efforts.levels)),
            adapter_loads: wire.adapter_loads.map(|all| all.loads.into_iter().map(Into::into).collect()),
            data_ranks: wire
                .data_ranks
                .into_iter()
                .take(ReplicaShape::MAX_SIZE as usize)
                .map(Into::into)
                .collect(),
            numerics: NumericsClass(wire.numerics_class),
            load: wire.load.unwrap_or_default().into(),
            cache: wire.cache.unwrap_or_default().into(),
            requests: wire.requests.unwrap_or_default().into(),
            failures: wire.failures.unwrap_or_default().into(),
            rank: wire.rank.map(|v1::RankReport { rank, ranks, awaits_generation, blamed }| RankReport {
                rank,
                ranks,
                awaits_generation,
                blamed: blamed.map(NodeId),
            }),
            gpus: wire.boards.into_iter().map(gpu_id).collect::<Result<_, _>>()?,
        })
    }
}

impl From<AdapterLoad> for v1::AdapterLoad {
    fn from(AdapterLoad { weights, failure }: AdapterLoad) -> Self {
        Self { weights: weights.0, failure: failure.map(Into::into) }
    }
}

impl From<v1::AdapterLoad> for AdapterLoad {
    fn from(v1::AdapterLoad { weights, failure }: v1::AdapterLoad) -> Self {
        Self { weights: WeightsId(weights), failure: failure.map(Into::into) }
    }
}

impl From<DataRankReport> for v1::DataRankReport {
    fn from(DataRankReport { load, cache }: DataRankReport) -> Self {
        Self { load: Some(load.into()), cache: Some(cache.into()) }
    }
}

impl From<v1::DataRankReport> for DataRankReport {
    fn from(v1::DataRankReport { load, cache }: v1::DataRankReport) -> Self {
        Self { load: load.unwrap_or_default().into(), cache: cache.unwrap_or_default().into() }
    }
}

impl From<TierReport> for v1::CacheTierReport {
    fn from(TierReport { age, eviction, load_permille }: TierReport) -> Self {
        Self {
            age_ms: millis(age),
            evicted_idle_ms: eviction.map(|last| millis(last.idle)),
            evicted_remaining_tokens: eviction.map_or(0, |last| last.remaining),
            load_permille,
        }
    }
}

impl From<v1::CacheTierReport> for TierReport {
    fn from(wire: v1::CacheTierReport) -> Self {
        let eviction =
            |idle| Eviction { idle: Duration::from_millis(idle), remaining: wire.evicted_remaining_tokens };
        Self {
            age: Duration::from_millis(wire.age_ms),
            eviction: wire.evicted_idle_ms.map(eviction),
            load_permille: wire.load_permille,
        }
    }
}

impl From<CacheReport> for v1::CacheReport {
    fn from(report: CacheReport) -> Self {
        let CacheReport {
            recent,
            working_set,
            losses,
            can_warm_up,
            peer,
            serves_cached_first,
            gpu_tokens,
            prefill_rate,
        } = report;

        Self {
            serves_cached_first,
            gpu_tokens,
            prefill_tokens_per_second: prefill_rate,
            can_warm_up,
            peer: peer.map(Into::into),
            recent_hashes: recent.iter().map(|prefix| prefix.hash).collect(),
            recent_idle_ms: recent
                .iter()
                .map(|prefix| millis(prefix.idle).try_into().unwrap_or(u32::MAX))
                .collect(),
            working_set_tokens: working_set,
            age_ms: losses.age.map(millis),
            has_events: losses.has_events,
            evicted_idle_ms: losses.eviction.map(|eviction| millis(eviction.idle)),
            evicted_remaining_tokens: losses.eviction.map_or(0, |eviction| eviction.remaining),
            host: losses.host.map(Into::into),
            disk: losses.disk.map(Into::into),
            recomputed_permille: losses.recomputed.0.into(),
        }
    }
}

impl From<v1::CacheReport> for CacheReport {
    fn from(wire: v1::CacheReport) -> Self {
        let used = |(hash, idle): (u64, u32)| UsedPrefix { hash, idle: Duration::from_millis(idle.into()) };
        let eviction =
            |idle| Eviction { idle: Duration::from_millis(idle), remaining: wire.evicted_remaining_tokens };
        Self {
            working_set: wire.working_set_tokens,
            can_warm_up: wire.can_warm_up,
            serves_cached_first: wire.serves_cached_first,
            gpu_tokens: wire.gpu_tokens,
            prefill_rate: wire.prefill_tokens_per_second,
            peer: wire.peer.and_then(|peer| peer.try_into().ok()),
            losses: CacheLosses {
                age: wire.age_ms.map(Duration::from_millis),
                has_events: wire.has_events,
                eviction: wire.evicted_idle_ms.map(eviction),
                host: wire.host.map(Into::into),
                disk: wire.disk.map(Into::into),
                recomputed: Permille::clamped(wire.recomputed_permille),
            },
            recent: wire
                .recent_hashes
                .into_iter()
                .zip(wire.recent_idle_ms)
                .take(Self::MAX_RECENT)
                .map(used)
                .collect(),
        }
    }
}

impl From<KvPeer> for v1::KvPeer {
    fn from(KvPeer { address, layout }: KvPeer) -> Self {
        Self { address: address.to_string(), layout }
    }
}

impl TryFrom<v1::KvPeer> for KvPeer {
    type Error = InvalidMessage;

    fn try_from(v1::KvPeer { address, layout }: v1::KvPeer) -> Result<Self, InvalidMessage> {
        Ok(Self { address: address.parse().map_err(|error| InvalidMessage::new("address", error))?, layout })
    }
}

impl From<PromptPrefix> for v1::PromptPrefix {
    fn from(PromptPrefix { hash, tokens }: PromptPrefix) -> Self {
        Self { hash, tokens }
    }
}

impl From<v1::PromptPrefix> for PromptPrefix {
    fn from(v1::PromptPrefix { hash, tokens }: v1::PromptPrefix) -> Self {
        Self { hash, tokens }
    }
}

convert_enums! {
    ShardPhase = ReplicaPhase, "phase": Fetching = Fetching, Loading = Loading, Ready = Ready, Draining = Draining,
        Failed = Failed;
}

convert_structs! {
    LoadReport {
        queued, active, kv_pages_free, kv_pages_total, prefill_backlog, millitokens_per_second, busy_milli, sequences,
    }
    RequestCounts {
        succeeded, failed, abandoned, tool_calls, broken_tool_calls, repetitive, timed, log_token_time,
        log_token_time_squares,
    }
    DecodeSample { sequences, context_tokens, token_micros }
    FailedAttempts { count, last_error }
    HandoverProgress { pending, warm, cold, tokens, computed_tokens }
    AdapterFailure { error, is_refusal }
    ProcessReport { started_unix_ms, disk_free_bytes, clock_unix_ms, feature_level }
    CertificateValidity { from_unix_s, until_unix_s }
}

#[cfg(test)]
mod tests {
    use helixflow_model::{Fence, Generation, GpuId, GpuReading, Permille, ReplicaId, SensorValue};
    use helixflow_model::{Prefetch, PrefetchPhase, Sleeper, StandbyReport};

    use super::*;

    fn cache() -> CacheReport {
        CacheReport {
            recent: vec![UsedPrefix { hash: u64::MAX, idle: Duration::from_millis(20) }],
            working_set: 21,
            serves_cached_first: true,
            gpu_tokens: 32,
            prefill_rate: 33,
            can_warm_up: true,
            peer: Some(KvPeer { address: "[fd00::1]:30".parse().unwrap(), layout: 31 }),
            losses: CacheLosses {
                age: Some(Duration::from_millis(22)),
                has_events: true,
                eviction: Some(Eviction { idle: Duration::from_millis(23), remaining: 24 }),
                host: Some(TierReport::default()),
                disk: Some(TierReport {
                    age: Duration::from_millis(25),
                    eviction: Some(Eviction { idle: Duration::from_millis(26), remaining: 27 }),
                    load_permille: 28,
                }),
                recomputed: Permille(29),
            },
        }
    }

    fn power() -> helixflow_model::PowerReport {
        helixflow_model::PowerReport {
            draw: 1,
            rated: 2,
            limit: Some(3),
            share_epoch: Epoch(4),
            fixed: 5,
            demands: vec![helixflow_model::PowerDemand {
                group: Some(helixflow_model::ReplicaId(6)),
                priority: -7,
                gpus: 8,
                load: helixflow_model::Permille(9),
                watts: 10,
                min_clock: helixflow_model::Permille(11),
                max_clock: helixflow_model::Permille(12),
            }],
        }
    }

    fn report() -> NodeReport {
        NodeReport {
            zone: None,
            process: ProcessReport {
                started_unix_ms: 5,
                disk_free_bytes: Some(6),
                clock_unix_ms: Some(9),
                feature_level: Some(14),
            },
            crashes: vec![EngineCrashes {
                latest: vec![EngineCrash {
                    number: 3,
                    version: "1".to_owned(),
                    epoch: Epoch(4),
                    age: Duration::from_secs(5),
                    blamed: Some(NodeId(6)),
                }],
                model: ModelId::new("m").expect("a valid name"),
                count: 3,
                first_age: Duration::from_secs(60),
                last_age: Duration::from_secs(2),
                last_error: "it was killed".to_owned(),
            }],
            certificate: Some(CertificateValidity { from_unix_s: 7, until_unix_s: 8 }),
            weight_rate: Bytes(7),
            node: NodeId(2),
            region: Region::new("eu-1").expect("a valid name"),
            advertise: "127.0.0.1:7001".to_owned(),
            sequence: 9,
            age: Duration::from_millis(40),
            gpus: Vec::new(),
            power: Some(power()),
            standby: Some(StandbyReport {
                engine_verdicts: Some(vec![helixflow_model::EngineVerdict {
                    model: ModelId::new("m").expect("a valid name"),
                    version: "1".to_owned(),
                    fitness: helixflow_model::EngineFitness::Unfit,
                    detail: "no such flag".to_owned(),
                }]),
                weights: [WeightsId(7)].into(),
                prefetches: vec![Prefetch {
                    weights: WeightsId(8),
                    model: ModelId::new("m").unwrap(),
                    phase: PrefetchPhase::Failed,
                    detail: "full".to_owned(),
                }],
                sleepers: vec![Sleeper {
                    model: ModelId::new("m").unwrap(),
                    version: "2".to_owned(),
                    gpus: [gpu_id("g".to_owned()).unwrap()].into(),
                    host_memory: Bytes(3),
                    gpu_memory: Sleeper::MAX_GPU_MEMORY,
                    members: vec![NodeId(3), NodeId(2)],
                }],
                free_sleep_memory: Bytes(4),
            }),
            replicas: vec![ShardReport {
                was_woken: true,
                awaits_handover: true,
                handover: Some(HandoverProgress {
                    pending: 1,
                    warm: 2,
                    cold: 3,
                    tokens: 5,
                    computed_tokens: 4,
                }),
                start_time: Some(Duration::from_secs(1800)),
                loading_for: Some(Duration::from_secs(900)),
                awaits_member: true,
                changed_settings: vec!["command".to_owned()],
                lacks_disk_tier: true,
                is_out_of_files: true,
                context: Some(80_000),
                engine_version: Some("0.36.0".to_owned()),
                decode: Some(DecodeSample { sequences: 3, context_tokens: 4, token_micros: 5 }),
                reasoning_efforts: Some(vec!["low".to_owned(), "max".to_owned()]),
                adapter_loads: Some(vec![AdapterLoad {
                    weights: WeightsId(9),
                    failure: Some(AdapterFailure { error: "why".to_owned(), is_refusal: true }),
                }]),
                data_ranks: vec![DataRankReport::default(); 2],
                adapters: Some(vec![WeightsId(9)]),
                role: Some(helixflow_model::ReplicaRole::Decode),
                cache: cache(),
                fence: Fence { replica: ReplicaId(1), generation: Generation(1) },
                epoch: Epoch(7),
                model: ModelId::new("m").expect("a valid name"),
                version: "1".to_owned(),
                phase: ShardPhase::Ready,
                detail: String::new(),
                numerics: NumericsClass("cpu-1".to_owned()),
                requests: Default::default(),
                failures: FailedAttempts { count: 2, last_error: "out of memory".to_owned() },
                load: LoadReport { queued: 1, active: 2, busy_milli: 2500, ..Default::default() },
                gpus: vec![GpuId::new("simulated-0").expect("a valid name")],
                rank: Some(RankReport {
                    rank: 1,
                    ranks: 2,
                    awaits_generation: true,
                    blamed: Some(NodeId(3)),
                }),
            }],
        }
    }

    #[test]
    fn a_report_is_the_same_after_conversion_to_a_message_and_back() {
        assert_eq!(NodeReport::try_from(v1::NodeReport::from(report())), Ok(report()));
    }

    #[test]
    fn a_fan_speed_above_100_percent_does_not_invalidate_the_report() {
        let wire = v1::BoardReading { fan_permille: Some(1040), ..v1::BoardReading::default() };
        let reading = GpuReading::try_from(wire).expect("a reading");
        assert_eq!(reading.fan, SensorValue::Live(Permille(1000)));
    }

    #[test]
    fn a_shard_without_a_fence_is_refused() {
        let mut wire = v1::NodeReport::from(report());
        wire.replicas[0].fence = None;
        assert_eq!(NodeReport::try_from(wire).map_err(|e| e.field), Err("fence"));
    }
}
