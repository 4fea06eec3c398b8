//! The deterministic simulation: groups of three and five coordinators with crashes that lose unsynced data,
//! partitions, slow, full and failing disks, bit rot and wrong clocks, all chosen by a seed.
//!
//! The same seed gives the same run, byte for byte. Planted bugs prove that each check can fail. [`runs`] has the
//! tests, [`world`] a single run, [`host`] a coordinator in it.

mod checks;
mod client;
mod events;
mod fault_injection;
mod faults;
mod host;
mod network;
mod phases;
mod runs;
mod world;
