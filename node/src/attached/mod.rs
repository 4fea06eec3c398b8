//! Attached engines: inference servers such as vLLM or llama.cpp that compute the tokens of a replica in place of the built-in engine.
//!
//! ```text
//! config     which engines a node has
//! selection  which of them runs a model; pure
//! allowed_arguments  the engine arguments that a deployment may give; pure
//! probe      asks an engine for its version, flags, architectures and parsers
//! recipes    the settings that a family of models needs; pure
//! assessment predicts how an engine would fare with a model; pure
//! inspection gives a coordinator that prediction
//! flags      the flags with which an engine starts for a model; pure
//! sizing     the memory of a model on each GPU of an engine; pure
//! guard      the process that starts an engine and ends everything that the engine leaves behind
//! container  engines in containers
//! invocation the command that a guard runs for a program or a container
//! user       the unprivileged user that an engine runs as
//! process    an engine's process, from the node's side
//! engine_log why an engine has ended
//! redaction  hides secrets in an engine's logs and errors
//! crash_watch  which request may have crashed an engine
//! log_reader the lines of logs for admins
//! preflight  whether an engine could start on this machine
//! trial      starts an engine for `helixflow check`
//! error      why an engine did not compute a request
//! client     HTTP requests and streams of events
//! dialect    the request and response formats of each kind of engine; pure
//! choice     the tokens of one choice, also if another replica has generated some of them
//! generation the choices of a request whose tokens the node decodes
//! segments   the requests of one choice: where its JSON schema applies, and where it is continued; pure
//! schema_check  enforces a schema from the middle of a JSON text; pure
//! bias       the penalties of prefilled tokens; pure
//! chat       chats that the engine renders
//! parsed_choice  one choice of a chat whose answer the engine parses; pure
//! parsers    whether the engine parses a model's answers, and with which parsers; pure
//! routes     rerank, transcriptions and tokenize
//! traffic    counts sequences and tokens
//! queue      holds requests until the engine needs them
//! kv_cache   what the engine's prefix cache holds
//! kv_events  vLLM's messages about that; pure
//! zmq        receives those messages
//! engine     the backend of a replica
//! plan       the command, environment and files of an engine for a shard; pure
//! gpu_check  whether an engine can use the GPUs of its replica; pure
//! launch     carries out that plan
//! placeholders  the values in an engine's command; pure
//! rank       an engine as a rank of a group
//! interface  the network interface for a group
//! data_parallel  the backend of a replica with several data-parallel ranks
//! numerics   the numerics class of an engine; pure
//! sleep      puts an engine to sleep, and wakes it
//! adapters   loads and unloads LoRA adapters
//! transfer   moves KV caches from prefill replicas to decode replicas
//! handshake  prepares the calls to a new engine
//! readiness  waits until an engine has generated
//! start_progress  whether an engine that is starting still works
//! start_turns     one start at a time on a shared GPU
//! process_table   the machine's processes
//! api_key    the key with which the node calls an engine
//! served_model  the model's name at an engine, and whether the engine still serves it
//! ```
//!
//! Wherever the node can render a prompt, an engine sees token ids only: tokenizer, chat template and stop strings stay in the node.

mod adapters;
mod allowed_arguments;
mod api_key;
mod assessment;
mod bias;
mod calls;
mod chat;
mod choice;
mod client;
mod config;
mod container;
mod crash_watch;
mod dialect;
mod engine_log;
mod engines;
mod error;
mod generation;
mod gpu_check;
mod guard;
mod handshake;
mod interface;
mod invocation;
mod kv_cache;
mod kv_events;
mod launch;
mod log_names;
mod log_reader;
mod member;
mod numerics;
mod parsed_choice;
mod parsers;
mod partial_tokens;
mod placeholders;
mod plan;
mod preflight;
mod probe;
mod process;
mod process_table;
mod prompt_json;
mod queue;
mod ranks;
mod readiness;
mod recipes;
mod redaction;
mod replica;
mod routes;
mod schema_check;
mod search_path;
mod segments;
mod selection;
mod served_model;
mod sizing;
mod sleep;
mod spawn;
mod start_progress;
mod start_turns;
mod token_names;
mod traffic;
mod transfer;
mod trial;
mod user;
mod zmq;

pub(crate) use assessment::{Assessment, Candidate};
pub use config::{EngineConfig, RendererChoice, VersionArguments, VersionRange};
pub(crate) use config::{check_engines, read_engines};
pub use container::LabelledContainers;
pub(crate) use container::{INFINIBAND, remove_containers};
pub use dialect::Dialect;
pub(crate) use engines::AttachedEngines;
pub use guard::run_engine_guard;
pub(crate) use interface::Interface;
pub(crate) use launch::Launched;
pub(crate) use log_reader::LogReader;
pub(crate) use member::{Member, in_group};
pub(crate) use plan::{InputTraits, LaunchRequest};
pub use recipes::{SHIPPED_RECIPES, shipped_recipes};
pub(crate) use replica::AttachedReplica;
pub(crate) use selection::EngineChoice;
pub(crate) use trial::try_engines;
pub use user::{DEFAULT_ENGINE_USER, EngineUser};
