//! Tests of the engine's compute part through its public interface, from model files to logits.

#![cfg(test)]

mod embedder;
mod encoder;
mod exactness;
mod files;
mod golden;
mod gpu;
mod loading;
mod models;
mod run;
mod synthetic;
