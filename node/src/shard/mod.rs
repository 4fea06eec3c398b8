//! The adapter between the actors, which manage shards, and the engine, which runs them.
//!
//! ```text
//! loader             fetches weights, loads them and probes the engine
//! prefetch           fetches weights for shards and ahead of them, and reports the cached ones
//! fetch_status       the progress of a fetch as text
//! sleepers           the sleeping engines of removed replicas
//! adapter            the LoRA adapter of a request
//! load_error         why a model could not be loaded
//! engine_shard       a loaded model: engine, tokenizer, health check
//! built_in           the built-in engine as a backend
//! gpu                puts the built-in engine's layers on GPUs
//! embedder           the built-in engine for embedding models and rerankers
//! embedding          a request for embeddings or relevance scores
//! embedding_input    turns its texts into token ids, and truncates them
//! default_sampling   the sampling parameters that a model recommends
//! prompt             turns a request's prompt into token ids
//! chat               renders a chat, and prepares the parser of its answer
//! renderer           decides whether the node or an attached engine renders a chat
//! engine_chat        writes a chat for the engine's own route
//! model_input        the tokenizer, if the node has one, and whether the model takes images
//! transcription      a request to convert speech to text
//! guided_constraint  applies the schema after the reasoning, or to each tool call
//! schema             structured output: allows only tokens that match a JSON schema
//! slow_work          threads for CPU-heavy work that would delay other requests
//! sink               runs on the engine's thread: turns tokens into chunks and queues them in a bounded channel
//! pipeline_parallel  pipeline parallelism: connects the first stage to the stages on other nodes
//! layer_shard        a later pipeline stage
//! follower_shard     a rank of a group that takes no requests
//! used_prefixes      the prefixes of requests, which reports tell gateways
//! stream             runs on the runtime: sends the chunks to the client, enforces the deadline, cancels abandoned requests
//! stream_hold        lets a test stop streams in the middle of their answers
//! ```

mod adapter;
mod built_in;
mod call_list;
mod chat;
mod choice;
mod continuation;
mod default_sampling;
mod embedder;
mod embedding;
mod embedding_input;
mod engine_chat;
mod engine_shard;
mod fetch_status;
mod follower_shard;
mod gpu;
mod guided_constraint;
mod health_check;
mod layer_batch;
mod layer_shard;
mod load_error;
mod loader;
mod model_input;
mod node_shard;
mod pipeline_parallel;
mod prefetch;
mod prompt;
mod prompt_hash;
mod renderer;
mod replica_metrics;
mod schema;
mod sink;
mod sleepers;
mod slow_work;
mod stream;
mod stream_hold;
mod template_process;
mod text;
mod thread_cache;
mod transcription;
mod used_prefixes;

pub(crate) use embedding::EmbeddingStream;
pub(crate) use embedding_input::EmbeddingInput;
pub(crate) use engine_shard::ValidatedRequest;
pub(crate) use gpu::ShardDevices;
pub(crate) use layer_shard::LayerStream;
pub(crate) use loader::ShardLoader;
pub(crate) use model_input::ModelInput;
pub(crate) use node_shard::NodeShard;
pub(crate) use pipeline_parallel::MAX_BATCH_BYTES;
pub(crate) use prefetch::WeightKeeper;
pub(crate) use prompt::Prompt;
#[cfg(test)]
pub(crate) use replica_metrics::record_everything;
pub(crate) use schema::read_schema;
pub(crate) use sleepers::Sleepers;
pub(crate) use stream::ResponseStream;
pub use template_process::{isolate_templates, serve_template};
pub(crate) use transcription::TranscriptionStream;
