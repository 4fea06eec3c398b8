//! The client against servers in the same process.

mod a_coordinator_that_stops;
mod a_status_of_many_nodes;
mod connections_that_break;
mod public_api;
