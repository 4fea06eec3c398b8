//! One deployment in the form that a deployment file has.

use std::collections::BTreeMap;
use std::fmt;

use helixflow_model::{GpuRequest, InvalidSetting, Quantization};
use helixflow_policy::state::NOBODY;
use helixflow_proto::v1::{
    Autoscaling, Deployment, LaunchOptions, LoraLimits, Parallelism, PrefillOptions, PrefillScaling,
    RolloutStrategy,
};
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::kv_cache::KvCacheKeys;
use super::scalar::{optional_scalar, scalar};

/// The keys of a deployment. Those with their default value are not written.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "keys such as `model` and `replicas`")]
pub struct DeploymentEntry {
    #[serde(skip_serializing_if = "is_default")]
    model: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    base: Option<String>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    replicas: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    autoscaling: Option<AutoscalingKeys>,
    #[serde(skip_serializing_if = "is_default")]
    gpus: Option<Gpus>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    nodes: Option<u32>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    tensor_parallel_size: Option<u32>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    pipeline_parallel_size: Option<u32>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    data_parallel_size: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    engine: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    image: Option<String>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "list")]
    engine_args: Vec<String>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    context: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    quantize: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    tool_call_parser: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    reasoning_parser: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    trust_remote_code: Option<String>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "list")]
    regions: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    node_selector: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "list")]
    aliases: Vec<String>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "present_list")]
    tenants: Option<Vec<String>>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    priority: Option<i32>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    max_staleness_s: Option<u32>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    any_numerics: Option<bool>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    sleep: Option<bool>,
    #[serde(skip_serializing_if = "is_default")]
    fallback: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    lora: Option<LoraKeys>,
    #[serde(skip_serializing_if = "is_default")]
    prefill: Option<PrefillKeys>,
    #[serde(skip_serializing_if = "is_default")]
    kv_cache: Option<KvCacheKeys>,
    #[serde(skip_serializing_if = "is_default")]
    rollout: Option<RolloutKeys>,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "keys such as `max_unavailable`")]
struct RolloutKeys {
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    max_unavailable: Option<u32>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    canary_percent: Option<u32>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    canary_replicas: Option<u32>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "scalar")]
    rollback_on_regression: bool,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    max_slowdown_percent: Option<u32>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "keys such as `min` and `max`")]
struct AutoscalingKeys {
    #[serde(deserialize_with = "optional_scalar")]
    min: Option<u32>,
    #[serde(deserialize_with = "scalar")]
    max: u32,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    queue_time_ms: Option<u32>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    time_per_token_ms: Option<u32>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    scale_down_delay_s: Option<u32>,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "keys such as `max_rank`")]
struct LoraKeys {
    #[serde(rename = "max_rank", skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    rank: Option<u32>,
    #[serde(
        rename = "max_per_batch",
        skip_serializing_if = "is_default",
        deserialize_with = "optional_scalar"
    )]
    per_batch: Option<u32>,
    #[serde(rename = "max_loaded", skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    loaded: Option<u32>,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "keys such as `replicas` and `gpus`")]
struct PrefillKeys {
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    replicas: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    autoscaling: Option<AutoscalingKeys>,
    #[serde(skip_serializing_if = "is_default")]
    gpus: Option<Gpus>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "list")]
    engine_args: Vec<String>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    min_tokens: Option<u32>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    lease_s: Option<u32>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    nodes: Option<u32>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    tensor_parallel_size: Option<u32>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    pipeline_parallel_size: Option<u32>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "optional_scalar")]
    data_parallel_size: Option<u32>,
}

impl PrefillKeys {
    fn new(
        PrefillOptions { gpu_thousandths, engine_args, lease_s, parallelism }: PrefillOptions,
        PrefillScaling { replicas, autoscaling, min_tokens }: PrefillScaling,
    ) -> Self {
        let gpus = GpuRequest::from_thousandths(gpu_thousandths).ok().map(Gpus);
        let replicas = replicas.filter(|_| autoscaling.is_none());
        let Parallelism { nodes, tensor_parallel_size, pipeline_parallel_size, data_parallel_size } =
            parallelism.unwrap_or_default();
        Self {
            replicas,
            autoscaling: autoscaling.map(Into::into),
            gpus,
            engine_args,
            min_tokens,
            lease_s,
            nodes,
            tensor_parallel_size,
            pipeline_parallel_size,
            data_parallel_size,
        }
    }

    fn into_messages(self) -> Result<(PrefillOptions, PrefillScaling), InvalidSetting> {
        let Self {
            replicas,
            autoscaling,
            gpus,
            engine_args,
            min_tokens,
            lease_s,
            nodes,
            tensor_parallel_size,
            pipeline_parallel_size,
            data_parallel_size,
        } = self;

        let sizes = Parallelism { nodes, tensor_parallel_size, pipeline_parallel_size, data_parallel_size };
        check_one_size("prefill.replicas", replicas, autoscaling)?;
        Ok((
            PrefillOptions {
                gpu_thousandths: gpus.map_or(0, |gpus| gpus.0.thousandths()),
                engine_args,
                lease_s,
                parallelism: Some(sizes).filter(|sizes| !is_default(sizes)),
            },
            PrefillScaling {
                replicas: replicas.or(Some(1)),
                autoscaling: autoscaling.map(Into::into),
                min_tokens,
            },
        ))
    }
}

fn check_one_size(
    key: &'static str,
    replicas: Option<u32>,
    autoscaling: Option<AutoscalingKeys>,
) -> Result<(), InvalidSetting> {
    let problem = "the autoscaler sets the number of replicas: remove either this key or `autoscaling`";
    replicas.and(autoscaling).map_or(Ok(()), |_| Err(InvalidSetting::new(key, problem)))
}

impl From<AutoscalingKeys> for Autoscaling {
    fn from(keys: AutoscalingKeys) -> Self {
        let AutoscalingKeys { min, max, queue_time_ms, time_per_token_ms, scale_down_delay_s } = keys;
        Self { min: min.unwrap_or(1), max, queue_time_ms, time_per_token_ms, scale_down_delay_s }
    }
}

impl From<Autoscaling> for AutoscalingKeys {
    fn from(settings: Autoscaling) -> Self {
        let Autoscaling { min, max, queue_time_ms, time_per_token_ms, scale_down_delay_s } = settings;
        Self { min: Some(min), max, queue_time_ms, time_per_token_ms, scale_down_delay_s }
    }
}

/// Read from its digits, because a binary fraction would turn 0.29 into 0.289.
#[derive(Debug, PartialEq)]
struct Gpus(GpuRequest);

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn unless_default<T: Default + PartialEq>(value: T) -> Option<T> {
    Some(value).filter(|value| !is_default(value))
}

impl DeploymentEntry {
    /// Returns the keys that turn a feature on, and that have no value here.
    pub fn unset_features(&self) -> impl Iterator<Item = &'static str> {
        let unset = [
            self.autoscaling.is_none(),
            self.lora.is_none(),
            self.prefill.is_none(),
            self.sleep.is_none(),
            self.kv_cache.is_none(),
        ];

        ["autoscaling", "lora", "prefill", "sleep", "kv_cache"]
            .into_iter()
            .zip(unset)
            .filter_map(|(key, is_unset)| is_unset.then_some(key))
    }

    /// Returns the deployment with this name.
    pub fn into_deployment(self, name: String) -> Result<Deployment, InvalidSetting> {
        check_one_size("replicas", self.replicas, self.autoscaling)?;
        let (prefill_options, prefill) = self.prefill.map(PrefillKeys::into_messages).transpose()?.unzip();
        if self.tenants.as_ref().is_some_and(Vec::is_empty) {
            let problem = format!(
                "the list is empty: write [{NOBODY}] to close the model, or remove the key to open it to all tenants"
            );
            return Err(InvalidSetting::new("tenants", problem));
        }

        let RolloutKeys {
            max_unavailable,
            canary_percent,
            canary_replicas,
            rollback_on_regression,
            max_slowdown_percent,
        } = self.rollout.unwrap_or_default();

        Ok(Deployment {
            model: self.model.unwrap_or_else(|| name.clone()),
            name,
            replicas: self.replicas.or(Some(1)),
            autoscaling: self.autoscaling.map(Into::into),
            gpu_thousandths: self.gpus.map_or(0, |gpus| gpus.0.thousandths()),
            parallelism: unless_default(Parallelism {
                nodes: self.nodes,
                tensor_parallel_size: self.tensor_parallel_size,
                pipeline_parallel_size: self.pipeline_parallel_size,
                data_parallel_size: self.data_parallel_size,
            }),
            engine: self.engine.unwrap_or_default(),
            context: self.context,
            quantization: self.quantize.unwrap_or_default(),
            launch: Some(LaunchOptions {
                engine_args: self.engine_args,
                tool_call_parser: self.tool_call_parser.unwrap_or_default(),
                reasoning_parser: self.reasoning_parser.unwrap_or_default(),
                sleep: self.sleep.unwrap_or_default(),
                prefill: prefill_options,
                is_prefill: false,
                image: self.image.unwrap_or_default(),
                kv_cache: self.kv_cache.map(Into::into),
                trust_remote_code: self.trust_remote_code.unwrap_or_default(),
                lora: self.lora.map(|keys| LoraLimits {
                    max_rank: keys.rank,
                    max_per_batch: keys.per_batch,
                    max_loaded: keys.loaded,
                }),
            }),
            regions: self.regions,
            prefill,
            node_selector: self.node_selector.unwrap_or_default(),
            aliases: self.aliases,
            tenants: self.tenants.unwrap_or_default(),
            priority: self.priority.unwrap_or_default(),
            max_staleness_s: self.max_staleness_s,
            any_numerics: self.any_numerics,
            base: self.base.unwrap_or_default(),
            fallback: self.fallback.unwrap_or_default(),
            rollout: Some(RolloutStrategy {
                max_unavailable,
                canary_percent,
                canary_replicas,
                rollback_on_regression,
                max_slowdown_percent,
            }),
        })
    }

    /// Returns each key that is set, with its value in one line.
    pub(super) fn values(&self) -> BTreeMap<String, String> {
        let show =
            |value: &serde_json::Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let all = serde_json::to_value(self).unwrap_or_default();
        let mut values = BTreeMap::new();
        for (key, value) in all.as_object().into_iter().flatten() {
            match value.as_object().filter(|_| key != "node_selector") {
                Some(keys) => {
                    values.extend(keys.iter().map(|(inner, value)| (format!("{key}.{inner}"), show(value))));
                }
                None => values.extend([(key.clone(), show(value))]),
            }
        }

        values
    }
}

impl From<Deployment> for DeploymentEntry {
    fn from(deployment: Deployment) -> Self {
        let LaunchOptions {
            engine_args,
            tool_call_parser,
            reasoning_parser,
            sleep,
            lora,
            prefill,
            trust_remote_code,
            kv_cache,
            image,
            ..
        } = deployment.launch.unwrap_or_default();

        let RolloutStrategy {
            max_unavailable,
            canary_percent,
            canary_replicas,
            rollback_on_regression,
            max_slowdown_percent,
        } = deployment.rollout.unwrap_or_default();

        let Parallelism { nodes, tensor_parallel_size, pipeline_parallel_size, data_parallel_size } =
            deployment.parallelism.unwrap_or_default();
        Self {
            nodes,
            tensor_parallel_size,
            pipeline_parallel_size,
            data_parallel_size,
            model: unless_default(deployment.model),
            replicas: deployment
                .replicas
                .filter(|_| deployment.autoscaling.is_none() && deployment.base.is_empty()),
            autoscaling: deployment.autoscaling.map(Into::into),
            gpus: GpuRequest::from_thousandths(deployment.gpu_thousandths).ok().map(Gpus),
            engine: unless_default(deployment.engine),
            image: unless_default(image),
            engine_args,
            context: deployment.context,
            quantize: Quantization::from_name(&deployment.quantization)
                .map(|format| format.as_str().to_owned()),
            tool_call_parser: unless_default(tool_call_parser),
            reasoning_parser: unless_default(reasoning_parser),
            trust_remote_code: unless_default(trust_remote_code),
            regions: deployment.regions,
            node_selector: unless_default(deployment.node_selector),
            aliases: deployment.aliases,
            tenants: unless_default(deployment.tenants),
            priority: unless_default(deployment.priority),
            max_staleness_s: deployment.max_staleness_s,
            any_numerics: deployment.any_numerics,
            base: unless_default(deployment.base),
            lora: lora.map(|limits| LoraKeys {
                rank: limits.max_rank,
                per_batch: limits.max_per_batch,
                loaded: limits.max_loaded,
            }),
            sleep: unless_default(sleep),
            kv_cache: kv_cache.map(Into::into),
            prefill: prefill.map(|options| PrefillKeys::new(options, deployment.prefill.unwrap_or_default())),
            fallback: unless_default(deployment.fallback),
            rollout: unless_default(RolloutKeys {
                max_unavailable,
                canary_percent,
                canary_replicas,
                rollback_on_regression,
                max_slowdown_percent,
            }),
        }
    }
}

impl<'de> Deserialize<'de> for Gpus {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        String::deserialize(input)?.parse().map(Self).map_err(D::Error::custom)
    }
}

impl Serialize for Gpus {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        match self.0.thousandths() {
            share @ ..1000 => output.serialize_f64(f64::from(share) / 1000.0),
            _ => output.serialize_u32(self.0.count()),
        }
    }
}

/// Reads a list of texts, or a single one without brackets.
fn list<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<String>, D::Error> {
    input.deserialize_any(ListVisitor)
}

/// The same for a key that means something else when it is absent than when it is empty.
fn present_list<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Vec<String>>, D::Error> {
    list(input).map(Some)
}

struct ListVisitor;

impl<'de> Visitor<'de> for ListVisitor {
    type Value = Vec<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list such as [a, b]")
    }

    fn visit_unit<E: Error>(self) -> Result<Vec<String>, E> {
        Ok(Vec::new())
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Vec<String>, E> {
        if text.contains([',', ' ']) {
            return Err(E::custom(format!("{text:?} is one text: write a list such as [a, b]")));
        }
        Ok(vec![text.to_owned()])
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<String>, A::Error> {
        std::iter::from_fn(|| items.next_element().transpose()).collect()
    }
}
