//! If a collector is configured, it receives the spans of gateway and node for a request as one trace, with the request id.
#![expect(clippy::disallowed_methods, reason = "a test reads and writes real files")]

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, Result};
use helixflow_env::Env;
use helixflow_env::net::grpc;
use helixflow_tests::cluster::{TIMEOUT, TestCluster, new_data_dir};
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use tokio::sync::watch;
use tonic::transport::{Identity, Server, ServerTlsConfig};
use tonic::{Request, Response, Status};

/// The collector's certificate for 127.0.0.1, valid until 2126, and its key, which only this test uses.
const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----
MIIBjTCCATOgAwIBAgIURhY/0387SFop39RiRtXLbZUFNMEwCgYIKoZIzj0EAwIw
FDESMBAGA1UEAwwJY29sbGVjdG9yMCAXDTI2MTIxODE3MjExN1oYDzIxMjYxMTI0
MTcyMTE3WjAUMRIwEAYDVQQDDAljb2xsZWN0b3IwWTATBgcqhkjOPQIBBggqhkjO
PQMBBwNCAASNqv8+WR+LX8Wuz5L2mivOpIp+UsjD0BtstId29qADYTtvcqNfy7Oa
3yy8ShTUslMHC8Hr9XLiY54lCkp/MeIno2EwXzAdBgNVHQ4EFgQUtMWv/1LO3F7/
I3qiBrRXXg95KxMwHwYDVR0jBBgwFoAUtMWv/1LO3F7/I3qiBrRXXg95KxMwDwYD
VR0RBAgwBocEfwAAATAMBgNVHRMBAf8EAjAAMAoGCCqGSM49BAMCA0gAMEUCICXO
ruGGP4Pk0vASfs4qtYAKq61CCV5Tj0W8Tv8rvO0jAiEA6fkeFmHeyOoYA0gocWKC
/eSaSM6EM3PtAR645mZUBtM=
-----END CERTIFICATE-----
";
const KEY: &str = "-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgCHwVZ6bgUTfIDqXe
S1NfyZN5iUbmi9m0a4x+6KEEwdKhRANCAASNqv8+WR+LX8Wuz5L2mivOpIp+UsjD
0BtstId29qADYTtvcqNfy7Oa3yy8ShTUslMHC8Hr9XLiY54lCkp/MeIn
-----END PRIVATE KEY-----
";

/// A span and the process that sent it.
#[derive(Clone, Debug)]
struct ReceivedSpan {
    service: String,
    instance: String,
    path: String,
    request: String,
    trace: Vec<u8>,
    span: Vec<u8>,
    parent: Vec<u8>,
}

/// A collector that stores every span.
#[derive(Clone, Default)]
struct Collector {
    spans: Arc<watch::Sender<Vec<ReceivedSpan>>>,
}

fn text(attributes: &[KeyValue], key: &str) -> String {
    let found = attributes.iter().find(|attribute| attribute.key == key);
    match found.and_then(|attribute| attribute.value.clone()).and_then(|value| value.value) {
        Some(Value::StringValue(text)) => text,
        _ => String::new(),
    }
}

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        for process in request.into_inner().resource_spans {
            let resource = process.resource.unwrap_or_default().attributes;
            let spans = process.scope_spans.into_iter().flat_map(|scope| scope.spans);
            let received = spans.map(|span| ReceivedSpan {
                service: text(&resource, "service.name"),
                instance: text(&resource, "service.instance.id"),
                path: text(&span.attributes, "path"),
                request: text(&span.attributes, "request_id"),
                trace: span.trace_id,
                span: span.span_id,
                parent: span.parent_span_id,
            });
            self.spans.send_modify(|all| all.extend(received));
        }

        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

/// Starts a collector and returns its address.
async fn start_collector(collector: Collector, mut server: Server) -> Result<SocketAddr> {
    let listener = Env::real().network.bind(SocketAddr::from(([127, 0, 0, 1], 0))).await?;
    let address = listener.local_addr();
    let server = server.add_service(TraceServiceServer::new(collector));
    tokio::spawn(server.serve_with_incoming(grpc::incoming(listener)));
    Ok(address)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_spans_of_a_request_are_one_trace_from_gateway_to_node() -> Result<()> {
    let collector = Collector::default();
    let mut spans = collector.spans.subscribe();
    let endpoint = format!("http://{}", start_collector(collector, Server::builder()).await?);
    // Spans are exported after 100 ms instead of five seconds.
    let variables = [("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint.as_str()), ("OTEL_BSP_SCHEDULE_DELAY", "100")];
    let cluster =
        TestCluster::start_in(new_data_dir()?, &["--coordinators", "1", "--nodes", "1"], &variables)?;
    let answer = cluster.json(&["generate", "The capital of France is", "--max-tokens", "24", "--json"])?;
    let id = answer["request_id"].as_str().context("a request id")?.to_owned();

    let find = |all: &[ReceivedSpan], service: &str| {
        all.iter().find(|span| span.service == service && span.request == id).cloned()
    };
    let both = |all: &[ReceivedSpan]| find(all, "helixflow-coordinator").zip(find(all, "helixflow-node"));
    let arrived = tokio::time::timeout(TIMEOUT, spans.wait_for(|all| both(all).is_some())).await;
    let (gateway, node) =
        both(&arrived.context("the spans did not arrive in time")??).context("a span is missing")?;
    assert_eq!(gateway.instance, "coordinator-1");
    assert!(gateway.path.ends_with("InferenceService/Generate"), "{gateway:?}");
    assert!(node.path.ends_with("ShardService/Generate"), "{node:?}");
    assert_eq!(node.trace, gateway.trace, "one trace");
    assert_eq!(node.parent, gateway.span, "the node's span is a child of the gateway's");
    assert!(gateway.parent.is_empty(), "the client sent no trace of its own");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn opentelemetrys_standard_variables_apply_to_every_daemon() -> Result<()> {
    let collector = Collector::default();
    let mut spans = collector.spans.subscribe();
    let data_dir = new_data_dir()?;
    let file = data_dir.path().join("collector.pem");
    std::fs::write(&file, CERTIFICATE)?;

    let tls = ServerTlsConfig::new().identity(Identity::from_pem(CERTIFICATE, KEY));
    // Without a scheme TLS is used.
    let address = start_collector(collector, Server::builder().tls_config(tls)?).await?.to_string();
    let variables = [
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", address.as_str()),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "not an address"),
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", file.to_str().context("a path in UTF-8")?),
        ("OTEL_SERVICE_NAME", "our-chat"),
        ("OTEL_BSP_SCHEDULE_DELAY", "100"),
    ];

    let cluster = TestCluster::start_in(data_dir, &["--coordinators", "1", "--nodes", "1"], &variables)?;
    cluster.json(&["generate", "The capital of France is", "--max-tokens", "4", "--json"])?;

    let has_both = |all: &Vec<ReceivedSpan>| {
        let has = |service| all.iter().any(|span| span.service == "our-chat" && span.path.ends_with(service));
        has("InferenceService/Generate") && has("ShardService/Generate")
    };
    let arrived = tokio::time::timeout(TIMEOUT, spans.wait_for(has_both)).await;
    arrived.context("the spans did not arrive in time")??;
    Ok(())
}

#[test]
fn a_collector_that_cannot_be_used_costs_one_warning_and_no_daemon() -> Result<()> {
    let variables = [("OTEL_EXPORTER_OTLP_ENDPOINT", "http://not an address")];
    let cluster =
        TestCluster::start_in(new_data_dir()?, &["--coordinators", "1", "--nodes", "1"], &variables)?;
    for process in cluster.record()?.processes {
        let log = std::fs::read_to_string(cluster.data_dir().join(format!("logs/{}.log", process.id)))?;
        let warnings: Vec<_> = log.lines().filter(|line| line.contains("no traces are sent")).collect();
        assert!(matches!(warnings[..], [line] if line.contains("not an address")), "{log}");
    }

    Ok(())
}
