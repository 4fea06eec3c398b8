//! Failure detection and leader placement.
//!
//! Nodes are judged by the age of their reports: [`ReportTimes`] records when each node last reported, and [`judge()`]
//! turns the ages into commands. [`HealthScope`] defines which nodes a coordinator judges, [`is_reporter`] which
//! coordinator sends a region's digests, and [`condense`] what they contain. [`successor`] selects the coordinator
//! to which a leader should transfer its leadership, [`quorum_risk`] finds the regions whose loss would end the quorum,
//! and [`advise`] checks whether the election timeouts fit the network. All of them work on durations that the caller
//! measures with its own clock; clocks of different machines are never compared. [`placement`](crate::placement)
//! decides what happens to the replicas of a lost node.

mod delays;
mod digest;
mod duplicates;
mod health_history;
mod incarnations;
mod judge;
mod leadership;
mod leases;
mod region_judge;
mod regions;
mod report_times;
mod reporting;
mod timings;

pub use delays::Delays;
pub use digest::condense;
pub use duplicates::{CLAIM_TIMEOUT, Claimant, is_duplicate};
pub use incarnations::{Lineage, NodeAdmission, NodeAllegiance, NodeRefusal, admit_node};
pub use judge::{MAX_CHANGES, are_many_silent, doubtful, judge};
pub use leadership::{GroupView, MAX_LAG, MAX_SILENCE, TRANSFER_INTERVAL, VoterView, successor};
pub use leases::{HealthRecord, Lease, Leases, NODE_LEASE, is_isolated};
pub use region_judge::{RegionContact, judge_regions};
pub use regions::{QuorumRisk, quorum_risk};
pub use report_times::{MAX_ROUND_INTERVAL, ReportTimes};
pub use reporting::{
    DIGEST_INTERVAL, HealthScope, REPORTER_LEASE, RegionPeers, is_reporter, report_targets, spans_regions,
};
pub use timings::{Advice, advise};
