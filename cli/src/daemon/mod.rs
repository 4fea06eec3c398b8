//! Daemon set-up: starts a coordinator or a node with its telemetry.
//!
//! - `run` loads the configuration and runs the daemon; `config_error` redacts secrets from configuration errors.
//! - `telemetry` sets up logs and metrics, `traces` OpenTelemetry, and `error_events` Sentry.
//! - `service` identifies the daemon in traces and Sentry events.

pub(crate) mod config_error;
#[cfg_attr(not(feature = "sentry"), path = "error_events_disabled.rs")]
pub(crate) mod error_events;
pub(crate) mod run;
pub(crate) mod service;
pub(crate) mod telemetry;
mod traces;
