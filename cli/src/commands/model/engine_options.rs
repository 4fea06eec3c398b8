//! The options of `model add` and `model rollout` for an attached engine: image, arguments, tuning, the host tier, trust and the engine check.

use helixflow_proto::v1::EditDeploymentRequest;

use super::cache_options::HostTier;

#[derive(Debug, clap::Args)]
pub(super) struct EngineOptions {
    /// Container image of the engine, such as vllm/vllm-openai:v0.36.0; the nodes must permit its repository [default: that in the nodes' configuration]
    #[arg(long, value_name = "IMAGE", conflicts_with = "quantize", value_parser = image_name)]
    image: Option<String>,
    /// Return to the image in the nodes' configuration
    #[arg(long, conflicts_with = "image")]
    no_image: bool,
    /// Take the recommended engine arguments and the smaller variant that `model add --dry-run` names
    #[arg(long, conflicts_with = "quantize")]
    tune: bool,
    /// Keep evicted conversations in host memory: auto, a size for each replica such as 400GB, or off, which also removes a disk tier
    #[arg(long, value_name = "SIZE", conflicts_with = "quantize", value_parser = HostTier::parse)]
    host_tier: Option<HostTier>,
    /// Let the engine run the code in the model's repository at this commit, on nodes with `allow_remote_code`
    #[arg(long, value_name = "COMMIT", conflicts_with = "quantize")]
    trust_remote_code: Option<String>,
    /// Accept the model even if the engines of all nodes are expected to fail on it
    #[arg(long)]
    skip_engine_check: bool,
    /// Arguments for the engine, after `--`; they replace those that the model has, and the nodes must allow their flags
    #[arg(last = true, value_name = "ENGINE_ARGS", conflicts_with = "quantize")]
    engine_args: Vec<String>,
}

impl EngineOptions {
    pub(super) const fn changes_image(&self) -> bool {
        self.image.is_some() || self.no_image
    }

    /// Returns an edit with these options.
    pub(super) fn to_edit(&self) -> EditDeploymentRequest {
        EditDeploymentRequest {
            image: self.image.clone().or_else(|| self.no_image.then(String::new)),
            tune: self.tune,
            host_tier: self.host_tier.map(Into::into),
            trust_remote_code: self.trust_remote_code.clone().unwrap_or_default(),
            skip_engine_check: self.skip_engine_check,
            engine_args: self.engine_args.clone(),
            ..Default::default()
        }
    }
}

/// An empty name, as from a variable that is not set, must not pass for `--no-image`.
fn image_name(text: &str) -> Result<String, helixflow_model::InvalidImageName> {
    helixflow_model::ImageName::parse(text).map(|_| text.to_owned())
}
