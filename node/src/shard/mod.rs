//! The adapter between the actors, which manage shards, and the engine, which runs them.
//!
//! Each module imports only from those above it:
//!
//! ```text
//! slow_work  threads for CPU-heavy work that would delay other requests
//! schema     structured output: allows only tokens that match a JSON schema
//! text       a model's tokenizer, chat template and default sampling
//! prompt     turns a prompt, a chat or the texts of an embedding request into token ids
//! response   turns an engine's results into the stream of a response
//! prefetch   fetches weights and adapters for shards, and ahead of them
//! built_in   the built-in engine as a backend, with its GPUs and its pipeline stages
//! running    a loaded shard: its lifecycle and its requests
//! loader     loads a shard, or wakes a sleeping engine for it
//! ```

mod built_in;
mod loader;
mod prefetch;
mod prompt;
mod response;
mod running;
mod schema;
mod slow_work;
mod text;

pub(crate) use built_in::gpu::ShardDevices;
pub(crate) use built_in::layer_shard::LayerStream;
pub(crate) use built_in::pipeline_parallel::MAX_BATCH_BYTES;
pub(crate) use loader::ShardLoader;
pub(crate) use loader::sleepers::Sleepers;
pub(crate) use prefetch::WeightKeeper;
pub(crate) use prompt::Prompt;
pub(crate) use prompt::embedding_input::EmbeddingInput;
pub(crate) use response::embedding::EmbeddingStream;
#[cfg(test)]
pub(crate) use response::replica_metrics::record_everything;
pub(crate) use response::stream::ResponseStream;
pub use response::stream_hold::allow_stream_holds;
pub(crate) use response::transcription::TranscriptionStream;
pub(crate) use running::adapter_trials::try_adapters;
pub(crate) use running::engine_shard::tenant_hash;
pub(crate) use running::generate::ValidatedRequest;
pub(crate) use running::node_shard::NodeShard;
pub(crate) use schema::read_schema;
pub(crate) use text::model_input::ModelInput;
pub use text::template_process::{isolate_templates, serve_template};
