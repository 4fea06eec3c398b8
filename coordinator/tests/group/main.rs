//! Integration tests of coordinator groups in one process over loopback: bootstrap, writes at any coordinator, leader
//! failure, restarts, membership, regions and disaster recovery.
#![expect(clippy::expect_used, clippy::panic, reason = "a test stops at the first failure")]

mod bootstrap;
mod cluster;
mod disaster_recovery;
mod elections;
mod full_disk;
mod members;
mod nodes;
mod quotas;
mod redis;
mod refusals;
mod regions;
mod sessions;
mod tenants;
mod writes;
