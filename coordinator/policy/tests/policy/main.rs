//! Tests of the cluster's decisions through the crate's public interface: one file for each topic.
#![cfg(test)]

mod apply;
mod context_fit;
mod deployments;
mod events;
mod files;
mod fleet;
mod gpu_fleet;
mod gpu_ownership;
mod gpu_properties;
mod group;
mod heat;
mod judge;
mod legacy;
mod maintenance;
mod model_setup;
mod models;
mod plan;
mod plan_text;
mod preemption;
mod quotas;
mod regions;
mod relief;
mod replicas_agree;
mod reporting;
mod requirements;
mod rollout_fleet;
mod rollouts;
mod route;
mod route_heat;
mod sessions;
mod settings;
mod stream_keys;
mod support;
mod tenants;
mod trust;
