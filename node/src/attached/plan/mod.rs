//! The launch plan: everything that decides how an engine starts for a shard. Pure.

pub(super) mod gpu_check;
pub(super) mod interface;
pub(super) mod numerics;
pub(super) mod parsers;
pub(super) mod selection;
pub(super) mod settings;
pub(super) mod sizing;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use helixflow_control::StartTimeout;
use helixflow_model::{GpuId, ModelSpec, Permille, ReplicaShape};
use helixflow_proto::v1::Rendezvous;

use crate::attached::config::EngineConfig;
use crate::attached::config::api_key::EngineKey;
use crate::attached::config::placeholders::{Placeholders, served_name};
use crate::attached::dialect::flags::EngineFlags;
use crate::attached::dialect::offload::Offload;
use crate::attached::dialect::transfer::Transfer;
use crate::device::DeviceAllocation;
use interface::Interface;
use parsers::InputTraits;

/// The replica for which an engine starts.
pub(crate) struct LaunchRequest<'a> {
    pub(crate) spec: &'a ModelSpec,
    /// The model's folder, or its GGUF file: the first one, if it has several parts.
    pub(crate) model: PathBuf,
    pub(crate) input: InputTraits,
    pub(crate) gpu: Option<&'a DeviceAllocation>,
}

impl LaunchRequest<'_> {
    /// Returns the GPU of a replica that has only a share of one, with that share.
    pub(super) fn shared_gpu(&self) -> Option<(GpuId, Permille)> {
        let share = self.gpu?.assigned_share().filter(|share| (1..Permille::WHOLE.0).contains(&share.0))?;
        Some((self.gpu?.gpus().pop()?, share))
    }
}

/// The values that the node chooses for one start.
pub(super) struct Resources<'a> {
    pub(super) port: u16,
    /// The node's port for KV events, if the engine is to publish them.
    pub(super) events_port: Option<u16>,
    pub(super) key: &'a EngineKey,
    pub(super) admin_key: &'a EngineKey,
    pub(super) threads: usize,
    /// The free part of a shared GPU's memory, if the engine needs to know it.
    pub(super) free: Option<Permille>,
    pub(super) place: &'a MemberPlace,
    pub(super) transfer: Option<Transfer>,
    pub(super) offload: Option<&'a Offload>,
}

/// The place of this node's engine among those of its replica.
#[derive(Default)]
pub(super) struct MemberPlace {
    /// 0 for the head.
    pub(super) index: u32,
    pub(super) rendezvous: Rendezvous,
    /// `None` for a replica on one node.
    pub(super) interface: Option<Interface>,
}

/// The process of an engine. It contains the engine's key, and so has no `Debug`.
pub(super) struct LaunchPlan {
    /// The program and its arguments.
    pub(super) arguments: Vec<String>,
    /// The variable that limits the engine to its GPUs, unless `environment` replaces it.
    pub(super) devices: Option<(String, String)>,
    /// The variables in addition to the inherited ones.
    pub(super) environment: BTreeMap<String, String>,
    /// Whether `environment` has the admin key.
    pub(super) has_admin_key: bool,
    /// The file or folder that the engine's user must be able to read.
    pub(super) readable: PathBuf,
    /// The name of the engine's log, without a number and an extension.
    pub(super) log_stem: String,
}

/// Returns the settings for KV transfers at an address, if the version has prefill replicas.
pub(super) fn transfer(config: &EngineConfig, spec: &ModelSpec, address: SocketAddr) -> Option<Transfer> {
    let lease = spec.launch.prefill.as_ref()?.lease();
    let protocol = config.kind().transfer;
    Some(Transfer {
        is_prefill: spec.launch.is_prefill,
        may_sleep: spec.launch.sleep,
        protocol,
        lease,
        address,
    })
}

/// Returns the variables that bind the sockets of an engine's workers. Without them, the workers of an engine on one machine would listen
/// on its network address, without a key. Transfers and pulls have addresses of their own.
fn network_variables(of_group: Option<&Interface>, flags: &EngineFlags<'_>) -> Vec<(String, String)> {
    match of_group {
        Some(interface) => interface.variables().into(),
        None if flags.reaches_other_machines() => Vec::new(),
        None => Interface::loopback().variables().into(),
    }
}

/// Returns the plan, or the name of an unknown placeholder in the engine's command.
pub(super) fn plan(
    config: &EngineConfig,
    shard: &LaunchRequest<'_>,
    resources: &Resources<'_>,
) -> Result<LaunchPlan, String> {
    let spec = shard.spec;
    let values = Placeholders {
        model: shard.model.to_string_lossy().into_owned(),
        api_key: resources.key.as_str().to_owned(),
        port: resources.port,
        events_port: resources.events_port,
        threads: resources.threads,
        member: resources.place.index,
        rendezvous: resources.place.rendezvous.clone(),
        share: shard.shared_gpu().map(|(_, share)| share),
        free: resources.free,
        ..placeholders(config, spec, spec.shape_on(config.gpus as u32))
    };

    let arguments = arguments(config, spec, &shard.input, &values, resources.transfer, resources.offload)?;
    let features = (config.kind().variables)(spec, StartTimeout::ceiling(config.start_limit()));
    let interface = resources.place.interface.as_ref();
    let network = network_variables(interface, &config.flags(spec));
    let member = interface.map(|_| format!("-rank{}", values.member)).unwrap_or_default();

    // The admin key also unlocks updates of the weights, so only an engine that needs it gets one.
    let is_administered = spec.launch.sleep || spec.launch.lora.is_some();
    let admin =
        config.kind().admin_key.as_ref().filter(|key| is_administered && !config.flags(spec).has(key.flag));
    Ok(LaunchPlan {
        arguments,
        has_admin_key: admin.is_some(),
        devices: shard.gpu.and_then(DeviceAllocation::visible_devices),
        environment: network
            .into_iter()
            .chain(features.into_iter().map(|(name, value)| (name.to_owned(), value)))
            .chain(resources.transfer.into_iter().flat_map(Transfer::variables))
            .chain(resources.offload.and_then(Offload::variable))
            .chain(config.environment.clone())
            .chain(resources.key.variables())
            .chain(admin.map(|key| (key.variable.to_owned(), resources.admin_key.as_str().to_owned())))
            .collect(),
        readable: shard.model.clone(),
        log_stem: format!("{}-{}{member}", config.name, served_name(&spec.id).replace('/', "-")),
    })
}

/// Returns the placeholders that are the same for each start.
pub(super) fn placeholders(config: &EngineConfig, spec: &ModelSpec, shape: ReplicaShape) -> Placeholders {
    let ReplicaShape { nodes, tensor, pipeline, data } = shape;
    let name = config.served_model_name.clone().unwrap_or_else(|| served_name(&spec.id));
    let context = spec.context;
    let sequences = config.sequences;
    let gpus = tensor as usize;
    Placeholders { name, context, sequences, gpus, pipeline, data, nodes, ..Placeholders::default() }
}

/// Returns the program and its arguments, or the name of an unknown placeholder.
pub(super) fn arguments(
    config: &EngineConfig,
    spec: &ModelSpec,
    input: &InputTraits,
    values: &Placeholders,
    transfer: Option<Transfer>,
    offload: Option<&Offload>,
) -> Result<Vec<String>, String> {
    let mut arguments = config.command(spec.task(), values)?;
    arguments.extend(parsers::arguments(config, spec, input));
    arguments.extend(config.sleep_arguments.iter().filter(|_| spec.launch.sleep).cloned());

    let flags = EngineFlags::new(arguments.iter().chain(&spec.launch.engine_args));
    arguments.extend((config.kind().arguments)(spec, &flags));
    if values.member == 0 {
        arguments.extend((config.kind().head_arguments)(spec).iter().map(ToString::to_string));
    }

    match offload {
        Some(tiers) => arguments.extend((config.kind().offload_arguments)(
            tiers,
            spec.shape_on(values.gpus as u32),
            transfer,
            config.version,
        )),
        None => arguments.extend(transfer.into_iter().flat_map(Transfer::arguments)),
    }

    // A deployment's arguments get no placeholders, which would reveal the engine's key.
    arguments.extend_from_slice(&spec.launch.engine_args);
    Ok(arguments)
}

#[cfg(test)]
mod tests {
    use helixflow_env::Env;
    use helixflow_model::{Bytes, DeviceKind, GpuTraits, ModelProfile, ModelTask, Requirements};
    use helixflow_text::TemplateSupport;

    use super::*;
    use crate::attached::recipes::{Adapted, EngineSite};
    use crate::device::DeviceAllocator;

    fn key() -> EngineKey {
        EngineKey::generate(Env::simulated(1).random.as_ref())
    }

    fn kimi() -> ModelSpec {
        let spec = ModelSpec::fixture("moonshotai/Kimi-K2.5:awq".parse().unwrap(), Bytes(1));
        ModelSpec { architecture: "kimi_k25".parse().unwrap(), context: 4096, ..spec }
    }

    /// Returns the plan of a shipped engine on two NVIDIA GPUs.
    fn shipped(engine: &str, spec: &ModelSpec, support: TemplateSupport) -> LaunchPlan {
        shipped_at(engine, spec, support, &MemberPlace::default())
    }

    fn shipped_at(
        engine: &str,
        spec: &ModelSpec,
        support: TemplateSupport,
        place: &MemberPlace,
    ) -> LaunchPlan {
        let config = EngineConfig { gpus: 2, ..EngineConfig::known(engine).unwrap().remove(0) };
        let Adapted { config, .. } = EngineSite { config: &config, facts: None, gpu: "" }.adapt(spec);
        let traits = GpuTraits { kind: DeviceKind::Nvidia, features: [].into() };
        let allocator =
            DeviceAllocator::new(["GPU-a", "GPU-b"].map(|id| (id.parse().unwrap(), traits.clone(), None)));
        let gpu = allocator.allocate(&Requirements::default(), 2, Bytes(1), |_| true);

        let input = InputTraits {
            tokenizer: None,
            support,
            takes_images: false,
            has_response_template: false,
            has_long_rope: false,
        };

        let request = LaunchRequest { spec, model: "/models/my model".into(), input, gpu: gpu.as_ref() };
        plan(
            &config,
            &request,
            &Resources {
                port: 9000,
                events_port: None,
                key: &key(),
                admin_key: &EngineKey::generate(Env::simulated(2).random.as_ref()),
                threads: 3,
                free: None,
                place,
                transfer: None,
                offload: None,
            },
        )
        .unwrap()
    }

    fn value<'a>(plan: &'a LaunchPlan, flag: &str) -> Option<&'a str> {
        plan.arguments.iter().skip_while(|argument| *argument != flag).nth(1).map(String::as_str)
    }

    #[test]
    fn each_shipped_engine_gets_the_model_the_port_the_gpus_and_its_key() {
        for engine in ["vllm", "sglang", "llama-server"] {
            let plan = shipped(engine, &kimi(), TemplateSupport::Full);
            assert_eq!(
                [value(&plan, "--host"), value(&plan, "--port")],
                [Some("127.0.0.1"), Some("9000")],
                "{engine}"
            );

            assert!(plan.arguments.iter().any(|argument| argument == "/models/my model"), "{engine}");
            assert_eq!(plan.devices, Some(("CUDA_VISIBLE_DEVICES".to_owned(), "GPU-a,GPU-b".to_owned())));
            assert_eq!(plan.environment["VLLM_API_KEY"], key().as_str());
            assert_eq!(
                (plan.readable, plan.log_stem),
                ("/models/my model".into(), format!("{engine}-moonshotai-Kimi-K2.5-awq"))
            );
        }
    }

    #[test]
    fn an_engine_on_one_machine_is_held_to_loopback() {
        for engine in ["vllm", "sglang"] {
            let environment = shipped(engine, &kimi(), TemplateSupport::Full).environment;
            let names = ["NCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME", "VLLM_HOST_IP", "SGLANG_HOST_IP"];
            assert_eq!(
                names.map(|name| &environment[name]),
                ["=lo", "lo", "127.0.0.1", "127.0.0.1"],
                "{engine}"
            );
        }
    }

    #[test]
    fn an_engine_whose_own_flags_reach_other_machines_keeps_its_network() {
        let is_held = |argument: &str| {
            let mut spec = kimi();
            spec.launch.engine_args = vec![argument.to_owned()];
            shipped("vllm", &spec, TemplateSupport::Full).environment.contains_key("VLLM_HOST_IP")
        };

        assert!(!is_held("--distributed-executor-backend=ray"));
        assert!(!is_held("--nnodes=2"));
        assert!(!is_held("--kv-transfer-config={}"));
        assert!(is_held("--distributed-executor-backend=mp"));
        assert!(is_held("--nnodes=1"));
    }

    #[test]
    fn each_member_gets_the_sizes_the_head_and_its_interface() {
        let plan = |engine, data, rank, host: &str| {
            let spec =
                kimi().with_parallelism(ReplicaShape { nodes: 2, tensor: 8, pipeline: 3 - data, data });
            let rendezvous =
                Rendezvous { host: host.to_owned(), port: 29_500, rpc_port: 29_501, sequences: 4 };
            let interface = Some(Interface { name: "ib0".to_owned(), address: [10, 0, 0, 2].into() });
            shipped_at(
                engine,
                &spec,
                TemplateSupport::Full,
                &MemberPlace { index: rank, rendezvous, interface },
            )
        };

        let vllm = "--nnodes 2 --node-rank R --master-addr 10.0.0.1 --master-port 29500";
        let data = "--data-parallel-size 2 --data-parallel-address 10.0.0.1 --data-parallel-rpc-port 29501";
        for (plan, size, end) in [
            (
                plan("vllm", 1, 0, "10.0.0.1"),
                "--tensor-parallel-size",
                format!("--pipeline-parallel-size 2 {}", vllm.replace('R', "0")),
            ),
            (
                plan("vllm", 2, 1, "10.0.0.1"),
                "--tensor-parallel-size",
                format!("--scheduling-policy priority {data} {} --headless", vllm.replace('R', "1")),
            ),
            (
                plan("sglang", 1, 1, "fd00::1"),
                "--tp-size",
                "--pp-size 2 --nnodes 2 --node-rank 1 --dist-init-addr [fd00::1]:29500".to_owned(),
            ),
        ] {
            assert!(
                plan.arguments.join(" ").ends_with(&end) && value(&plan, size) == Some("8"),
                "{:?}",
                plan.arguments
            );

            assert_eq!(
                ["NCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME", "VLLM_HOST_IP"]
                    .map(|name| &plan.environment[name]),
                ["=ib0", "ib0", "10.0.0.2"]
            );
            assert!(plan.log_stem.contains("-rank"), "{}", plan.log_stem);
        }
    }

    #[test]
    fn vllm_gets_the_size_and_the_task_of_the_model_and_parsers_only_if_the_node_cannot_parse() {
        let plan = shipped("vllm", &kimi(), TemplateSupport::Full);
        let flags = [
            "--served-model-name",
            "--max-model-len",
            "--tensor-parallel-size",
            "--runner",
            "--reasoning-parser",
        ];
        assert_eq!(
            flags.map(|flag| value(&plan, flag)),
            [Some("moonshotai/Kimi-K2.5-awq"), Some("4096"), Some("2"), None, None]
        );
        assert_eq!(
            value(&shipped("vllm", &kimi(), TemplateSupport::None), "--reasoning-parser"),
            Some("kimi_k2")
        );

        for (model_type, parser) in [("deepseek_v41", "deepseek_v41"), ("kimi_k31", "kimi_k3")] {
            let spec = ModelSpec { architecture: model_type.parse().unwrap(), ..kimi() };
            let plan = shipped("vllm", &spec, TemplateSupport::None);
            assert_eq!(
                ["--tool-call-parser", "--reasoning-parser"].map(|flag| value(&plan, flag)),
                [Some(parser); 2]
            );
        }
        let profile = Some(ModelProfile { task: ModelTask::Embed, ..ModelProfile::default() });
        let plan = shipped("vllm", &ModelSpec { profile, ..kimi() }, TemplateSupport::None);
        assert_eq!(value(&plan, "--runner"), Some("pooling"));
    }

    #[test]
    fn a_vllm_that_sleeps_leaves_memory_for_other_sleepers_unless_it_has_a_fraction() {
        let fractions = |engine, sleep, arguments: &[&str]| {
            let mut spec = kimi();
            spec.launch.sleep = sleep;
            spec.launch.engine_args = arguments.iter().map(ToString::to_string).collect();
            let all = shipped(engine, &spec, TemplateSupport::Full).arguments;
            all.into_iter().filter(|argument| argument.starts_with("--gpu-memory")).collect::<Vec<_>>()
        };

        let own = ["--gpu-memory-utilization=0.8"];
        assert_eq!(fractions("vllm", true, &[]), ["--gpu-memory-utilization=0.92"]);
        assert_eq!(fractions("vllm", true, &own), own);
        assert!(fractions("vllm", false, &[]).is_empty() && fractions("sglang", true, &[]).is_empty());
    }

    #[test]
    fn sglang_gets_an_admin_key_only_when_needed_and_never_as_an_argument() {
        for (engine, sleep, expected) in
            [("sglang", true, true), ("sglang", false, false), ("vllm", true, false)]
        {
            let mut spec = kimi();
            spec.launch.sleep = sleep;
            let plan = shipped(engine, &spec, TemplateSupport::Full);
            let key = plan.environment.get("SGLANG_ADMIN_API_KEY");
            assert_eq!([plan.has_admin_key, key.is_some()], [expected; 2]);
            assert!(key.is_none_or(|key| !plan.arguments.concat().contains(key)));
        }
    }

    #[test]
    fn vllm_waits_for_its_data_parallel_ranks_as_long_as_the_node_does() {
        let spec = kimi().with_parallelism(ReplicaShape { nodes: 1, tensor: 1, pipeline: 1, data: 2 });
        let plan = shipped("vllm", &spec, TemplateSupport::Full);
        assert_eq!(plan.environment["VLLM_ENGINE_READY_TIMEOUT_S"], "21600");
    }

    #[test]
    fn the_arguments_of_a_deployment_come_last_and_keep_their_braces() {
        let mut spec = kimi();
        spec.launch.engine_args = vec!["--seed={api_key}".to_owned()];
        assert!(shipped("vllm", &spec, TemplateSupport::None).arguments.ends_with(&spec.launch.engine_args));
    }
}
