//! The studies of heat, routing, prefill and autoscaling on a simulated fleet.

mod heat;
mod power;
mod prefill;
mod route;
mod scale;
