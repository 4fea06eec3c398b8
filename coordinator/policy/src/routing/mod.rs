//! Routing: an immutable table, built from the replicated state and the nodes' reports, and a pure function that picks a
//! replica from it.
//!
//! ```text
//! table         joins state and reports; sorts the candidates by tier, then by region
//! availability  the place of one replica, according to its status
//! heat          what its GPUs add: a speed, and a penalty for the heat to come
//! curve         how batch size affects the time per token, fitted over all replicas of a version
//! estimate      the expected completion time of a request, from all of these and the age of the reports
//! pick          draws a few candidates of the best tier and picks the fastest
//! pool          draws candidates in constant time
//! prefix        hashes the prefixes of a prompt
//! prefix_memory which replicas have used a prefix, and when
//! cache_state   which of these prefixes a replica still has, and how much room its cache has
//! affinity      the cost of a prompt at each replica
//! holders       the replicas with a prompt in all versions, and the source of a pull
//! handover      keeps a conversation on a stopping replica until it is warm on its successor
//! idle_conversations  which conversations are kept for a handover, and in which order they move
//! conversation  finds the previous turn of a prompt, and the first changed message
//! cache_miss    the reason for a prompt's computed tokens
//! reuse         the parts of a prompt that earlier requests have had, and their pauses
//! adapter       the replicas that can serve a LoRA adapter, and the cost of loading it
//! prefill       whether a prefill replica computes a prompt, and which
//! energy        what a replica draws, and the share of each request
//! fallback      whether another model answers a request
//! gaps          whether a request waits for a replica that is silent or starting
//! slow_start    lets requests return gradually to a region that was lost
//! ```
//!
//! The gateway builds a [`RoutingTable`] whenever state or reports change, and at least once a second because ages grow.
//! It publishes the table by an atomic swap and calls [`pick()`] for each request: no lock, no allocation, no clock. The
//! gateway's own requests in flight replace those in the report, so that a burst between two reports spreads and an old
//! report misleads a gateway only about the others.
//!
//! # Prefix caches
//! A prompt costs the tokens that a replica does not have in its cache, and those that they evict. A conversation therefore stays on
//! its replica unless waiting there costs more. A new one goes where the conversations take the least of the cache, since it will grow.
//! Each gateway remembers where it sent prompts, and learns the other gateways' prompts and the evictions from the nodes' reports.
//!
//! # Heat
//! Past and future effects of heat are counted separately, each by one number. A lowered clock shows in the measured speed
//! and in the speed that the GPU expects to sustain. The first one lags and does not exist for an idle replica, so the
//! slower of the two counts, never their product. More work makes a GPU hotter still and slows every sequence on it.
//! Neither speed shows this, so low headroom has a penalty of its own. It grows smoothly, and load shifts before any clock
//! is lowered.
//!
//! # Age
//! Old reports are not dropped: their values move towards the mean of all replicas. A replica with late telemetry loses its
//! advantage and some more; if all telemetry is late, all replicas are equal again and are served as before.

mod adapter;
mod admission;
mod affinity;
mod availability;
mod cache_miss;
mod cache_state;
mod candidate;
mod conversation;
pub(crate) mod curve;
mod energy;
mod estimate;
mod fallback;
mod gaps;
mod handover;
mod heat;
mod holders;
mod idle_conversations;
mod no_replica;
mod pick;
mod pool;
mod prefill;
mod prefix;
mod prefix_memory;
mod reuse;
mod slow_start;
mod stream_failover;
mod table;

use std::{sync::Arc, time::Duration};

use helixflow_model::NodeReport;

pub use adapter::WantedAdapter;
pub use admission::{GatewayPosition, admit, check_region};
pub use affinity::{ExpectedHit, KnownPrefix};
pub use cache_miss::{CacheMiss, MissReason, SentPrompt};
pub use candidate::{Candidate, PriorityTier};
pub use conversation::{MessageHashes, MessageMemory, PromptHistory};
pub use energy::{EnergyCounter, PowerDraw};
pub use estimate::InFlight;
pub use fallback::{FallbackCause, FallbackRequest, fallback};
pub use gaps::{GAP_WAIT, GapMemory, Outlook, restart_wait};
pub use handover::{HandoverDeadlines, HandoverNeed, handover_need, pick_successor};
pub use holders::{KvSource, pick_source};
pub use idle_conversations::{PausedConversation, sort_for_warm_ups};
pub use no_replica::NoReplica;
pub use pick::{Compared, ComparedReplica, Pick, PickContext, pick};
pub use prefill::{LocalPrefill, PrefillQuery, pick_prefill};
pub use prefix::PrefixHashes;
pub use prefix_memory::PrefixMemory;
pub use slow_start::SlowStart;
pub use stream_failover::{FailoverOptions, StreamFailover};
pub use table::{RoutingTable, ServedVersion};

/// One, in thousandths.
const PERMILLE: u64 = 1000;

/// A node's latest report, with its age.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimedReport {
    /// The report.
    pub report: Arc<NodeReport>,
    /// The time since it was received here. The report itself contains the time that it took to get here.
    pub age: Duration,
}

impl TimedReport {
    /// The time since the report was made, over all hops.
    fn total_age(&self) -> Duration {
        self.age.saturating_add(self.report.age)
    }
}
