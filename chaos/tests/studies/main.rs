//! The studies of heat and routing on a simulated fleet.

mod heat;
mod route;
