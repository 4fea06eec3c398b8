//! The client against servers in the same process.

mod a_status_of_many_nodes;
mod connections_that_break;
mod public_api;
