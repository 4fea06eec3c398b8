//! A simulated fleet of GPUs under load. Governor and routing are the same pure code that runs in production.

mod agents;
mod arrivals;
mod curve;
mod engine;
mod fleet;
mod histogram;
mod inlet_air;
mod outcome;
mod policy;
mod power;
mod production;
mod random;
mod roles;
mod route;
mod scale;
mod scenario;
mod serving;
mod token_rate;

pub use agents::{
    AgentCrowd, AgentFleet, AgentOutcome, RecordedRequest, serve_agents, synthetic_conversations,
};
pub use arrivals::Arrivals;
pub use curve::Curve;
pub use engine::{Activity, CompletedRequest, EngineSpec, SimulatedEngine, SimulatedRequest, StepTime};
pub use fleet::{Cap, Setting, Span, run};
pub use histogram::Histogram;
pub use outcome::{ClockLimitSeconds, FleetOutcome, QuarterHour};
pub use policy::Policy;
pub use power::{PowerControl, PowerOutcome, serve_within_budget};
pub use roles::{PromptMix, RoleOutcome, serve_with_roles};
pub use route::{
    AGENTS, Balancer, CHATS, CODING_AGENTS, Conversations, RouteOutcome, RoutedFleet, SHARED_INSTRUCTIONS,
    TracedRequest, ideal_hit_ratio, route, shared_hit_ratio, unrelated,
};
pub use scale::{DemandPattern, ModelRequest, ScaleOutcome, Scaler, StartTimes, compare_scalers};
pub use scenario::{
    FanFailure, Inlet, InvalidScenario, Lengths, OfferedLoad, Peak, ProductName, Requests, Scenario,
    WarmerRows,
};
pub use serving::{Objective, Serving};
