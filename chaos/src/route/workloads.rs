//! Synthetic workloads: unrelated requests with heavy-tailed lengths, and four workloads with shared prompt prefixes.

use helixflow_model::InvalidName;
use helixflow_simulator::{
    AGENTS, CHATS, CODING_AGENTS, Conversations, Lengths, ProductName, Requests, SHARED_INSTRUCTIONS,
    Serving, TracedRequest, unrelated,
};

/// The lengths of unrelated requests: the mean is twice the median, and the longest are thirty times as long.
const HEAVY_TAILED: Requests = Requests {
    prompt: Lengths { median: 500.0, sigma: 1.2, most: 16_000 },
    answer: Lengths { median: 150.0, sigma: 1.0, most: 2000 },
};
/// The medium and the high load, as shares of the fleet's capacity.
const LOADS: [(&str, f64); 2] = [("unrelated, medium load", 0.6), ("unrelated, high load", 0.85)];
/// Requests per second for each replica of full speed: the conversations that are under way fit into the caches.
const CONVERSATIONS: [(&str, Conversations, f64); 4] = [
    ("shared instructions", SHARED_INSTRUCTIONS, 2.25),
    ("chats", CHATS, 0.75),
    ("agents", AGENTS, 0.4),
    ("coding agents", CODING_AGENTS, 0.5),
];
/// Seconds before the measured time, in which the fleet fills: longer than nearly every answer, and for conversations than
/// most of them.
const WARM_UP: f64 = 60.0;
const WARM_UP_OF_CONVERSATIONS: f64 = 120.0;

/// A workload.
#[derive(Clone, Debug, PartialEq)]
pub struct WorkloadRequests {
    /// Its name in the report.
    pub name: String,
    /// Its requests, in order of arrival.
    pub requests: Vec<TracedRequest>,
    /// Seconds at the beginning that are not measured.
    pub warm_up: f64,
}

/// The own workloads for a fleet, each with about `count` measured requests, and coding agents with a quarter of that.
///
/// # Errors
/// Never: the names in the simulated fleet are valid.
pub fn own_workloads(
    speeds: &[f64],
    count: u32,
    speed: f64,
    seed: u64,
) -> Result<Vec<WorkloadRequests>, InvalidName> {
    let capacity = speeds.iter().sum::<f64>() * speed;
    let seconds = |rate: f64, warm_up: f64| warm_up + f64::from(count) / rate;
    let workload =
        |name: &str, requests, warm_up| WorkloadRequests { name: name.to_owned(), requests, warm_up };
    let mut workloads = Vec::new();
    for (name, load) in LOADS {
        let rate = capacity * load * Serving::of(ProductName::H100, &HEAVY_TAILED).capacity;
        workloads.push(workload(
            name,
            unrelated(&HEAVY_TAILED, rate, seconds(rate, WARM_UP), seed)?,
            WARM_UP,
        ));
    }

    for (name, conversations, rate) in CONVERSATIONS {
        let rate = capacity * rate;

        // Longer prompts take longer to simulate.
        let seconds =
            seconds(rate * (conversations.longest / AGENTS.longest).powi(2), WARM_UP_OF_CONVERSATIONS);
        workloads.push(workload(
            name,
            conversations.requests(rate, seconds, seed)?,
            WARM_UP_OF_CONVERSATIONS,
        ));
    }

    Ok(workloads)
}
