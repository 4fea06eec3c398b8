//! Tests of fetching model files, with misbehaving servers, programs and disks.
#![expect(clippy::expect_used, clippy::panic, reason = "shared test code panics to fail a test")]
#![expect(clippy::disallowed_methods, reason = "these tests use a real disk")]

mod disk;
mod fixture;
mod hub;
mod hub_server;
mod pip;
mod sharing;
