//! Exports traces to an OpenTelemetry collector, configured by the standard `OTEL_…` variables or the configuration file.
//!
//! OpenTelemetry's crates read most of the variables; this module reads the rest. Traces that cannot be
//! sent cause a warning and never stop the process.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, bail};
use helixflow_env::Disk;
use helixflow_env::disk::RealDisk;
use opentelemetry::{Key, KeyValue};
use opentelemetry_otlp::tonic_types::transport::{Certificate, ClientTlsConfig, Identity};
use opentelemetry_otlp::{WithExportConfig, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};

use crate::daemon::service::Service;

/// The target by which users' log filters name this module.
const LOG_TARGET: &str = "helixflow::traces";

/// Each setting has a variable for traces, which counts first, and one for every kind of telemetry.
const ENDPOINT: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];
const PROTOCOL: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"];
const CERTIFICATE: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE", "OTEL_EXPORTER_OTLP_CERTIFICATE"];
const CLIENT_CERTIFICATE: [&str; 2] =
    ["OTEL_EXPORTER_OTLP_TRACES_CLIENT_CERTIFICATE", "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE"];
const CLIENT_KEY: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_CLIENT_KEY", "OTEL_EXPORTER_OTLP_CLIENT_KEY"];

/// Starts the traces of a daemon, if they are wanted. Needs a running tokio runtime.
pub(crate) fn start(service: &Service) -> anyhow::Result<Option<SdkTracerProvider>> {
    if !are_wanted(variable, service.otlp_endpoint.as_deref())? {
        return Ok(None);
    }

    let mut tls = ClientTlsConfig::new().with_enabled_roots();
    if let Some(authority) = pem(&CERTIFICATE)? {
        tls = tls.ca_certificate(Certificate::from_pem(authority));
    }

    let certificate = pem(&CLIENT_CERTIFICATE)?;
    let key = pem(&CLIENT_KEY)?;
    if let Some(certificate) = certificate
        && let Some(key) = key
    {
        tls = tls.identity(Identity::from_pem(certificate, key));
    }

    let mut exporter = opentelemetry_otlp::SpanExporter::builder().with_tonic().with_tls_config(tls);
    if first(variable, &ENDPOINT).is_none()
        && let Some(endpoint) = &service.otlp_endpoint
    {
        exporter = exporter.with_endpoint(endpoint);
    }

    let exporter =
        exporter.build().context("give the collector's address as http://host:port or https://host:port")?;
    let exporter = WarningExporter { exporter, is_failing: AtomicBool::new(false) };
    opentelemetry::global::set_text_map_propagator(TraceContextPropagator::new());
    Ok(Some(
        SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource(service)).build(),
    ))
}

/// Returns whether traces are to be sent; an error names a setting that is not supported.
fn are_wanted(variable: impl Fn(&str) -> Option<String>, configured: Option<&str>) -> anyhow::Result<bool> {
    let is = |name, value: &str| variable(name).is_some_and(|set| set.eq_ignore_ascii_case(value));
    let has_endpoint = configured.is_some() || first(&variable, &ENDPOINT).is_some();
    if !has_endpoint || is("OTEL_SDK_DISABLED", "true") || is("OTEL_TRACES_EXPORTER", "none") {
        return Ok(false);
    }

    if let Some((name, exporter)) = first(&variable, &["OTEL_TRACES_EXPORTER"])
        && exporter != "otlp"
    {
        bail!("{name}={exporter} is not supported: use otlp or none");
    }

    if let Some((name, protocol)) = first(&variable, &PROTOCOL)
        && protocol != "grpc"
    {
        bail!("{name}={protocol} is not supported: use grpc, and the collector's port for it, usually 4317");
    }

    Ok(true)
}

/// Returns the first of these variables that is set, with its value.
fn first<'a>(variable: impl Fn(&str) -> Option<String>, names: &[&'a str]) -> Option<(&'a str, String)> {
    names.iter().find_map(|name| Some((*name, variable(name)?)))
}

/// Reads the PEM file that the first of these variables names.
fn pem(names: &[&str]) -> anyhow::Result<Option<Vec<u8>>> {
    let Some((name, path)) = first(variable, names) else { return Ok(None) };
    RealDisk.read(Path::new(&path)).with_context(|| format!("{name}={path} cannot be read")).map(Some)
}

/// Returns the value of an environment variable; an empty one counts as unset.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Describes the process. A service name in the environment replaces our own.
fn resource(service: &Service) -> Resource {
    let named = Resource::builder().build().get(&Key::from_static_str("service.name"));
    let resource =
        Resource::builder().with_attribute(KeyValue::new("service.instance.id", service.instance.clone()));
    match named {
        Some(name) if !name.as_str().starts_with("unknown_service") => resource.build(),
        _ => resource.with_service_name(service.name).build(),
    }
}

/// Sends spans, and warns when the collector takes none, once until it has taken some again.
#[derive(Debug)]
struct WarningExporter {
    exporter: opentelemetry_otlp::SpanExporter,
    is_failing: AtomicBool,
}

impl SpanExporter for WarningExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let sent = self.exporter.export(batch).await;
        let was_failing = self.is_failing.swap(sent.is_err(), Ordering::Relaxed);
        if !was_failing && let Err(error) = &sent {
            tracing::warn!(
                target: LOG_TARGET,
                %error,
                "traces do not reach the OpenTelemetry collector: check its address"
            );
        }

        sent
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(variables: &[(&str, &str)], configured: Option<&str>) -> Result<bool, String> {
        let find = |name: &str| {
            variables
                .iter()
                .find(|(variable_name, _)| *variable_name == name)
                .map(|(_, value)| (*value).to_owned())
        };
        are_wanted(find, configured).map_err(|error| error.to_string())
    }

    #[test]
    fn traces_are_sent_where_a_collector_is_named_and_nothing_switches_them_off() {
        let endpoint = ("OTEL_EXPORTER_OTLP_ENDPOINT", "collector:4317");
        assert_eq!(wanted(&[], None), Ok(false));
        assert_eq!(wanted(&[], Some("http://collector:4317")), Ok(true));
        assert_eq!(wanted(&[endpoint], None), Ok(true));
        assert_eq!(wanted(&[("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "collector:4317")], None), Ok(true));
        assert_eq!(wanted(&[endpoint, ("OTEL_SDK_DISABLED", "True")], None), Ok(false));
        assert_eq!(wanted(&[endpoint, ("OTEL_TRACES_EXPORTER", "none")], None), Ok(false));
    }

    #[test]
    fn a_setting_that_is_not_supported_is_named() {
        let endpoint = ("OTEL_EXPORTER_OTLP_ENDPOINT", "collector:4317");
        let http = ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf");
        for unsupported in [http, ("OTEL_TRACES_EXPORTER", "zipkin")] {
            let error = wanted(&[endpoint, unsupported], None).expect_err("not supported");
            assert!(error.starts_with(&format!("{}={}", unsupported.0, unsupported.1)), "{error}");
            assert_eq!(wanted(&[unsupported], None), Ok(false), "without a collector it does not matter");
        }

        assert_eq!(wanted(&[endpoint, http, ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "grpc")], None), Ok(true));
    }
}
