//! Records with plain values, for tests, simulations and benchmarks. A caller names only the fields that matter to it, so a new field
//! changes none of them.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::{
    AdapterTraits, AdapterWeights, ArchitectureName, Bytes, Epoch, FailedAttempts, Fence, FolderFile,
    Generation, LaunchOptions, LoadReport, ModelId, ModelSource, ModelSpec, NodeId, NodeReport,
    NumericsClass, ProcessReport, Region, ReplicaId, RequestCounts, Requirements, ShardPhase, ShardReport,
};

impl ModelSpec {
    /// Returns version 1 of a Llama model with four layers and one replica. Its file is as large as its memory, and has no source.
    pub fn fixture(id: ModelId, memory: Bytes) -> Self {
        Self {
            id,
            version: "1".to_owned(),
            architecture: ArchitectureName::new("llama").unwrap_or_else(|_| ArchitectureName::other()),
            layers: 4,
            context: 128,
            memory,
            sha256: "0".repeat(64),
            size: memory,
            sources: Vec::new(),
            replicas: 1,
            requires: Requirements::default(),
            profile: None,
            files: Vec::new(),
            quantization: None,
            aliases: BTreeSet::new(),
            gpus: None,
            launch: LaunchOptions::default(),
            sizing: None,
            recipe: None,
            parallelism: None,
        }
    }
}

impl AdapterWeights {
    /// Returns an adapter of rank 8 for any base, whose hash repeats one byte.
    pub fn fixture(byte: u8) -> Self {
        let sha256 = format!("{byte:02x}").repeat(32);
        let files = Self::FILES.map(|path| FolderFile {
            path: path.to_owned(),
            size: Bytes(1),
            sha256: sha256.clone(),
        });

        let traits = AdapterTraits { rank: 8, ..AdapterTraits::default() };
        Self { sha256, source: ModelSource::Path("/adapter".to_owned()), files: files.into(), traits }
    }
}

impl ShardReport {
    /// Returns the report of a ready and idle replica of version 1, in its first generation and without GPUs.
    pub fn fixture(model: ModelId, replica: ReplicaId) -> Self {
        Self {
            fence: Fence { replica, generation: Generation(1) },
            epoch: Epoch(1),
            model,
            version: "1".to_owned(),
            phase: ShardPhase::Ready,
            detail: String::new(),
            numerics: NumericsClass("cpu-1".to_owned()),
            load: LoadReport::default(),
            gpus: Vec::new(),
            requests: RequestCounts::default(),
            failures: FailedAttempts::default(),
            rank: None,
            was_woken: false,
            adapters: None,
            adapter_loads: None,
            data_ranks: Vec::new(),
            role: None,
            cache: crate::CacheReport::default(),
            awaits_handover: false,
            handover: None,
            start_time: None,
            loading_for: None,
            awaits_member: false,
            changed_settings: Vec::new(),
            lacks_disk_tier: false,
            is_out_of_files: false,
            engine_version: None,
            context: None,
            decode: None,
            reasoning_efforts: None,
        }
    }
}

impl NodeReport {
    /// Returns the first report of a node without an address, GPUs or shards.
    pub fn fixture(node: NodeId, region: Region) -> Self {
        Self {
            node,
            region,
            zone: None,
            advertise: String::new(),
            sequence: 1,
            age: Duration::ZERO,
            weight_rate: Bytes(0),
            gpus: Vec::new(),
            replicas: Vec::new(),
            process: ProcessReport::default(),
            crashes: Vec::new(),
            certificate: None,
            standby: None,
            power: None,
        }
    }
}
