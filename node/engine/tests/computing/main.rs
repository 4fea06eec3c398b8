//! Tests of the engine's compute part through its public interface, from model files to logits.

#![cfg(test)]

mod embedder;
mod encoder;
mod exactness;
mod families;
mod files;
mod folder;
mod golden;
mod gpu;
mod loading;
mod models;
mod run;
mod safetensors_headers;
mod safetensors_models;
mod synthetic;
