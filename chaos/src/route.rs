//! The routing study: compares the latency of HelixFlow's routing and of other policies in a simulated fleet, on synthetic
//! workloads or on a trace.
//!
//! ```text
//! trace         reads the requests of a trace
//! workloads     the requests of the study's own workloads
//! study         simulates each policy on the same requests, on threads
//! ```
//!
//! The simulation itself is pure and lies in `helixflow-simulator`.

mod study;
mod trace;
mod workloads;

pub use helixflow_simulator::{Balancer, TracedRequest};
pub use study::{PolicyTimes, RouteOptions, RouteStudy, WorkloadResults, route_study};
pub use trace::{InvalidTrace, read_trace};
pub use workloads::{WorkloadRequests, own_workloads};
