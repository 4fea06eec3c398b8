//! Tests of fetching model files, with misbehaving servers, programs and disks.
#![expect(clippy::disallowed_methods, reason = "these tests use a real disk")]

mod disk;
mod fixture;
mod hub;
mod hub_server;
mod pip;
mod sharing;
