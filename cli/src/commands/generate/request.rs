//! Model and sampling options of `generate` and `chat`.

use anyhow::bail;
use helixflow_client::Client;
use helixflow_proto::v1::Sampling;

/// Model and sampling options. The service validates them and names the invalid field.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Parameters {
    /// Model id [default: the only model that the cluster serves]
    #[arg(long, value_name = "ID")]
    model: Option<String>,
    /// Sampling seed; the same seed, prompt and model give the same answer [default: random, shown by generate --json]
    #[arg(long, value_name = "N")]
    pub(crate) seed: Option<u64>,
    /// Maximum number of generated tokens
    #[arg(long, value_name = "N", default_value_t = 256, allow_negative_numbers = true)]
    max_tokens: u32,
    /// Sampling temperature; 0 always picks the most likely token
    #[arg(long, value_name = "T", default_value_t = 0.0, allow_negative_numbers = true)]
    temperature: f32,
    /// Nucleus sampling: sample only from the most likely tokens with this cumulative probability
    #[arg(long, value_name = "P", allow_negative_numbers = true)]
    top_p: Option<f32>,
    /// Stop sequence, which is not part of the output; can be repeated
    #[arg(long, value_name = "TEXT")]
    stop: Vec<String>,
}

impl Parameters {
    /// Returns the client for a request. Without a seed, a complete answer matters more than an exact one.
    pub(crate) fn client(&self, client: &Client) -> Client {
        if self.seed.is_some() { client.clone() } else { client.clone().with_any_numerics() }
    }

    /// The sampling parameters of a request.
    pub(crate) fn sampling(&self) -> Sampling {
        Sampling {
            temperature: Some(self.temperature),
            top_p: self.top_p,
            max_tokens: Some(self.max_tokens),
            stop: self.stop.clone(),
            ..Default::default()
        }
    }

    /// The model to call.
    pub(crate) async fn model(&self, client: &Client) -> anyhow::Result<String> {
        served_model(self.model.as_deref(), client).await
    }
}

/// Returns the given model id, or the only model that the cluster serves. One without a ready replica does not count beside others.
pub(crate) async fn served_model(given: Option<&str>, client: &Client) -> anyhow::Result<String> {
    if let Some(model) = given {
        return Ok(model.to_owned());
    }
    match Vec::from_iter(client.models().await?).as_slice() {
        [only] => Ok(only.clone()),
        [] => bail!("the cluster serves no model yet: see `helixflow status`"),
        several => bail!("the cluster serves several models: name one with --model ({})", several.join(", ")),
    }
}
