//! Deployments. Errors name the keys of a deployment file.

use std::collections::BTreeSet;
use std::str::FromStr;

use helixflow_model::{
    Autoscaling, Bytes, DeploymentSpec, GpuRequest, InvalidName, InvalidSetting, KvCacheOptions,
    LaunchOptions, LoraLimits, ModelId, ParallelismRequest, PrefillOptions, PrefillScaling, Quantization,
    ReplicaShape, ReplicaTemplate, RolloutStrategy, prefill_pool_id,
};

use super::{InvalidMessage, parse_gpu_request, parse_quantization};
use crate::v1;

convert_structs! {
    RolloutStrategy { max_unavailable, canary_percent, canary_replicas, rollback_on_regression, max_slowdown_percent }
    Autoscaling { min, max, queue_time_ms, time_per_token_ms, scale_down_delay_s }
}

/// Converts a deployment to its message.
pub fn deployment_to_wire(name: &ModelId, spec: DeploymentSpec) -> v1::Deployment {
    let DeploymentSpec {
        template,
        replicas,
        autoscaling,
        aliases,
        tenants,
        priority,
        max_staleness_s,
        any_numerics,
        fallback,
        base,
        prefill,
        rollout,
    } = spec;

    let ReplicaTemplate {
        model,
        engine,
        gpus,
        parallelism,
        context,
        quantize,
        launch,
        regions,
        node_selector,
    } = template;

    v1::Deployment {
        name: name.to_string(),
        model,
        replicas: Some(replicas),
        autoscaling: autoscaling.map(Into::into),
        gpu_thousandths: gpus.map_or(0, GpuRequest::thousandths),
        parallelism: (!parallelism.is_empty()).then(|| parallelism.into()),
        engine: engine.unwrap_or_default(),
        context,
        quantization: quantize.map_or("", Quantization::as_str).to_owned(),
        prefill: launch.prefill.as_ref().map(|_| v1::PrefillScaling {
            replicas: Some(prefill.replicas),
            autoscaling: prefill.autoscaling.map(Into::into),
            min_tokens: prefill.min_tokens,
        }),
        launch: Some(launch.into()),
        regions: regions.into_iter().map(Into::into).collect(),
        node_selector,
        aliases: aliases.into_iter().collect(),
        tenants: tenants.into_iter().map(Into::into).collect(),
        priority,
        max_staleness_s,
        any_numerics,
        fallback: fallback.map(Into::into).unwrap_or_default(),
        base: base.map(Into::into).unwrap_or_default(),
        rollout: Some(rollout.into()),
    }
}

/// Reads a deployment and fills in its defaults. [`DeploymentSpec::check`] validates the result.
pub fn deployment_from_wire(wire: v1::Deployment) -> Result<(ModelId, DeploymentSpec), InvalidSetting> {
    let name = ModelId::new(wire.name).map_err(|error| InvalidSetting::new("name", error.to_string()))?;
    let prefill_options = wire.launch.as_ref().and_then(|launch| launch.prefill.as_ref());
    if let Some(options) = prefill_options {
        parse_gpu_request(options.gpu_thousandths)
            .map_err(|error| InvalidSetting::new("prefill.gpus", error.problem))?;
        prefill_pool_id(&name).ok_or_else(|| {
            InvalidSetting::new("name", "the name of its prefill pool would be too long: shorten it")
        })?;
    }

    let v1::PrefillScaling { replicas, autoscaling, min_tokens } = wire.prefill.unwrap_or_default();
    let prefill = PrefillScaling {
        replicas: replicas.unwrap_or(1),
        autoscaling: autoscaling.map(Into::into),
        min_tokens,
    };

    let template = ReplicaTemplate {
        model: given(wire.model).unwrap_or_else(|| name.to_string()),
        engine: given(wire.engine),
        gpus: parse_gpu_request(wire.gpu_thousandths)
            .map_err(|error| InvalidSetting::new("gpus", error.problem))?,
        parallelism: wire.parallelism.unwrap_or_default().into(),
        context: wire.context,
        quantize: parse_quantization(&wire.quantization)
            .map_err(|error| InvalidSetting::new("quantize", error.problem))?,
        launch: wire.launch.unwrap_or_default().into(),
        regions: names("regions", &wire.regions)?,
        node_selector: wire.node_selector,
    };

    let spec = DeploymentSpec {
        template,
        replicas: wire.replicas.filter(|_| wire.autoscaling.is_none()).unwrap_or(1),
        autoscaling: wire.autoscaling.map(Into::into),
        aliases: wire.aliases.into_iter().collect(),
        tenants: names("tenants", &wire.tenants)?,
        priority: wire.priority,
        prefill: prefill.after(None),
        max_staleness_s: wire.max_staleness_s,
        any_numerics: wire.any_numerics,
        base: given(wire.base)
            .map(ModelId::new)
            .transpose()
            .map_err(|error| InvalidSetting::new("base", error.to_string()))?,
        fallback: given(wire.fallback)
            .map(ModelId::new)
            .transpose()
            .map_err(|error| InvalidSetting::new("fallback", error.to_string()))?,
        rollout: wire.rollout.unwrap_or_default().into(),
    };
    Ok((name, spec))
}

fn given(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

fn names<T: FromStr<Err = InvalidName> + Ord>(
    key: &'static str,
    texts: &[String],
) -> Result<BTreeSet<T>, InvalidSetting> {
    texts
        .iter()
        .map(|text| T::from_str(text).map_err(|error| InvalidSetting::new(key, error.to_string())))
        .collect()
}

impl From<ParallelismRequest> for v1::Parallelism {
    fn from(ParallelismRequest { nodes, tensor, pipeline, data }: ParallelismRequest) -> Self {
        Self {
            nodes,
            tensor_parallel_size: tensor,
            pipeline_parallel_size: pipeline,
            data_parallel_size: data,
        }
    }
}

impl From<v1::Parallelism> for ParallelismRequest {
    fn from(wire: v1::Parallelism) -> Self {
        Self {
            nodes: wire.nodes,
            tensor: wire.tensor_parallel_size,
            pipeline: wire.pipeline_parallel_size,
            data: wire.data_parallel_size,
        }
    }
}

impl TryFrom<v1::Parallelism> for ReplicaShape {
    type Error = InvalidMessage;

    fn try_from(wire: v1::Parallelism) -> Result<Self, InvalidMessage> {
        let sizes = Self {
            nodes: wire.nodes(),
            tensor: wire.tensor_parallel_size(),
            pipeline: wire.pipeline_parallel_size(),
            data: wire.data_parallel_size(),
        };

        let invalid = || {
            InvalidMessage::new(
                "parallelism",
                "set all four sizes so that each node gets the same number of GPUs",
            )
        };
        sizes.is_valid().then_some(sizes).ok_or_else(invalid)
    }
}

impl From<LaunchOptions> for v1::LaunchOptions {
    fn from(
        LaunchOptions {
            engine_args,
            tool_call_parser,
            reasoning_parser,
            sleep,
            lora,
            prefill,
            is_prefill,
            trust_remote_code,
            kv_cache,
            image,
        }: LaunchOptions,
    ) -> Self {
        Self {
            engine_args,
            tool_call_parser: tool_call_parser.unwrap_or_default(),
            reasoning_parser: reasoning_parser.unwrap_or_default(),
            trust_remote_code: trust_remote_code.unwrap_or_default(),
            image: image.unwrap_or_default(),
            kv_cache: kv_cache.map(|KvCacheOptions { host, disk }| v1::KvCacheOptions {
                host_bytes: host.map(|size| size.0),
                disk_bytes: disk.map(|size| size.0),
            }),
            is_prefill,
            prefill: prefill.map(|PrefillOptions { gpus, parallelism, engine_args, lease_s }| {
                v1::PrefillOptions {
                    parallelism: (!parallelism.is_empty()).then(|| parallelism.into()),
                    gpu_thousandths: gpus.map_or(0, GpuRequest::thousandths),
                    engine_args,
                    lease_s,
                }
            }),
            lora: lora.map(|limits| v1::LoraLimits {
                max_rank: Some(limits.max_rank),
                max_per_batch: Some(limits.max_per_batch),
                max_loaded: Some(limits.max_loaded),
            }),
            sleep,
        }
    }
}

impl From<v1::LaunchOptions> for LaunchOptions {
    fn from(
        v1::LaunchOptions {
            engine_args,
            tool_call_parser,
            reasoning_parser,
            sleep,
            lora,
            prefill,
            is_prefill,
            trust_remote_code,
            kv_cache,
            image,
        }: v1::LaunchOptions,
    ) -> Self {
        Self {
            engine_args,
            tool_call_parser: given(tool_call_parser),
            reasoning_parser: given(reasoning_parser),
            trust_remote_code: given(trust_remote_code),
            image: given(image),
            kv_cache: kv_cache.map(|wire| KvCacheOptions {
                host: wire.host_bytes.map(Bytes),
                disk: wire.disk_bytes.map(Bytes),
            }),
            is_prefill,
            prefill: prefill.map(
                |v1::PrefillOptions { gpu_thousandths, parallelism, engine_args, lease_s }| PrefillOptions {
                    gpus: GpuRequest::from_thousandths(gpu_thousandths).ok(),
                    parallelism: parallelism.unwrap_or_default().into(),
                    engine_args,
                    lease_s,
                },
            ),
            lora: lora.map(|wire| LoraLimits::new(wire.max_rank, wire.max_per_batch, wire.max_loaded)),
            sleep,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_alone_deploys_one_replica_of_that_repository() {
        let (name, spec) =
            deployment_from_wire(v1::Deployment { name: "a/b".to_owned(), ..Default::default() }).unwrap();
        assert_eq!((spec.template.model.as_str(), spec.replicas, spec.check()), ("a/b", 1, Ok(())));
        assert_eq!(deployment_from_wire(deployment_to_wire(&name, spec.clone())), Ok((name, spec)));
    }
}
