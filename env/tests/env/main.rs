//! Tests of the disk and the network. Some change the working directory or a limit of their process, which cargo-nextest does not share
//! between tests.

#![cfg(test)]

mod disk;
mod network;
mod open_files;
