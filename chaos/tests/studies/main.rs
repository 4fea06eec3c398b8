//! The studies of heat, routing and autoscaling on a simulated fleet.

mod heat;
mod route;
mod scale;
