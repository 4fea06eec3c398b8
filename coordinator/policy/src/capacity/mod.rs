//! Forecasts how many people with coding agents a model carries, from the traffic that gateways have seen.
//!
//! For example, 64 people use four replicas. The gateways count for each prompt how many of its tokens are new, and after which pause the
//! others came again. Those counts say which pauses the caches outlast, and that computing the prompts after the longer ones takes a quarter
//! of the engines' time. With 90 people it would take three fifths, where the waits begin to grow steeply. So about 90 people fit, and the
//! same counts give that number for a cache of any other size.
//!
//! ```text
//! traffic    the counts of prompts: their new tokens, and the pauses after which the others came again
//! history    the counts of the last day, by model, minute and gateway
//! model      the work that some traffic causes with caches of any size, and with any number of people
//! caches     the caches of a model's ready replicas, and what would enlarge them
//! forecast   puts these together, for `model capacity` and for the list of problems
//! proposals  the conversations that fit with a host tier or an FP8 cache, before a model has any traffic
//! ```

mod caches;
mod forecast;
mod history;
mod model;
mod proposals;
mod traffic;

pub use caches::{CacheChange, PoolCaches};
pub use forecast::{CacheScenario, PoolForecast, forecast};
pub use history::{TrafficHistory, TrafficMinute, TrafficQuarter};
pub use model::{CacheCapacity, PrefillWork, TrafficSpan};
pub use proposals::{ReplicaRoom, fp8_argument};
pub use traffic::{AnsweredPrompt, PromptReuse, PromptTraffic, ReusedPart};
