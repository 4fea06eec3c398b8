//! Converts a call context to gRPC metadata and back.

use std::str::FromStr;
use std::time::Duration;

use helixflow_model::RequestId;
use http::HeaderMap;
use http::header::CACHE_CONTROL;
use tokio::time::Instant;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

use super::trace::{TRACEPARENT, inject_current_span};
use super::{CallContext, MAX_DEADLINE, Priority, agent_hints};

const REQUEST_ID: &str = "x-request-id";
const TENANT: &str = "helixflow-tenant";
const PRIORITY: &str = "helixflow-priority";
const TIMEOUT: &str = "grpc-timeout";
/// The headers in which coding agents and proxies name their conversation: Claude Code's, Codex's two, and two common ones.
const AFFINITY_HEADERS: [&str; 5] =
    ["x-claude-code-session-id", "session-id", "session_id", "x-session-id", "x-session-affinity"];
/// Metadata key of a client that resumes its stream elsewhere when its coordinator stops.
pub const RESUMES: &str = "helixflow-resumes";
/// Metadata key that chooses how a stream fails over: `true` for continuation by prefill, `false` for strict replay.
pub const ANY_NUMERICS: &str = "helixflow-any-numerics";
/// A request that is sent again with the same value gets the same answer, and is recorded once.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// Trailer with the number of tokens before a stream was continued inexactly.
pub const OTHER_NUMERICS_FROM: &str = "helixflow-other-numerics-from";

/// Reads the context of a call. What cannot be read counts as absent: metadata is no reason to refuse a request. `new_id` creates
/// a request id when the caller sent none.
pub fn read(headers: &HeaderMap, new_id: impl FnOnce() -> RequestId) -> CallContext {
    let request_id = headers.get(REQUEST_ID).and_then(|id| RequestId::cleaned(id.as_bytes()));
    let mut context = CallContext::new(request_id.unwrap_or_else(new_id));
    context.tenant = parse(headers, TENANT).unwrap_or_default();
    context.priority =
        parse(headers, PRIORITY).or_else(|| agent_hints::priority(headers)).unwrap_or_default();

    context.deadline =
        timeout(headers).and_then(|timeout| Instant::now().checked_add(timeout.min(MAX_DEADLINE)));
    context.traceparent = parse(headers, TRACEPARENT);
    context.affinity_key = AFFINITY_HEADERS.into_iter().find_map(|name| parse(headers, name));
    context.any_numerics =
        parse::<String>(headers, ANY_NUMERICS).and_then(|value| value.to_ascii_lowercase().parse().ok());

    let directives =
        headers.get_all(CACHE_CONTROL).into_iter().flat_map(|value| value.as_bytes().split(|c| *c == b','));
    context.no_cache = directives.map(<[u8]>::trim_ascii).any(|directive| {
        directive.eq_ignore_ascii_case(b"no-cache") || directive.eq_ignore_ascii_case(b"no-store")
    });

    context
}

/// Writes the context into the metadata of an outgoing call, with the remaining time as its timeout.
pub fn attach(context: &CallContext, metadata: &mut MetadataMap) {
    put(metadata, REQUEST_ID, context.request_id.as_str());
    put(metadata, TENANT, context.tenant.as_str());

    if context.priority != Priority::default() {
        put(metadata, PRIORITY, context.priority.into());
    }

    if let Some(traceparent) = &context.traceparent {
        put(metadata, TRACEPARENT, traceparent);
    }

    inject_current_span(metadata.as_mut());
    if let Some(remaining) = context.remaining() {
        put(metadata, TIMEOUT, &format!("{}m", remaining.as_millis().min(99_999_999)));
    }
}

fn put(metadata: &mut MetadataMap, key: &'static str, value: &str) {
    if let Ok(value) = value.parse::<MetadataValue<Ascii>>() {
        metadata.insert(key, value);
    }
}

fn parse<T: FromStr>(headers: &HeaderMap, key: &'static str) -> Option<T> {
    headers.get(key)?.to_str().ok()?.parse().ok()
}

/// Reads `grpc-timeout` as the gRPC specification defines it: at most eight digits and a unit.
fn timeout(headers: &HeaderMap) -> Option<Duration> {
    let value = headers.get(TIMEOUT)?.to_str().ok()?;
    let (digits, unit) = value.split_at_checked(value.len().checked_sub(1)?)?;
    let amount: u64 = digits.parse().ok().filter(|_| digits.len() <= 8)?;
    match unit {
        "H" => Some(Duration::from_secs(amount * 3600)),
        "M" => Some(Duration::from_secs(amount * 60)),
        "S" => Some(Duration::from_secs(amount)),
        "m" => Some(Duration::from_millis(amount)),
        "u" => Some(Duration::from_micros(amount)),
        "n" => Some(Duration::from_nanos(amount)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::TenantId;
    use opentelemetry::trace::{TraceContextExt, TracerProvider};
    use opentelemetry_sdk::propagation::TraceContextPropagator;
    use opentelemetry_sdk::trace::SdkTracerProvider;
    use tracing_opentelemetry::OpenTelemetrySpanExt;
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    fn new_id() -> RequestId {
        RequestId::new("new").expect("a valid name")
    }

    #[tokio::test(start_paused = true)]
    async fn a_context_is_the_same_after_a_hop() {
        let mut sent = CallContext::new(RequestId::new("r-1").expect("a valid name"));
        sent.tenant = TenantId::new("acme").expect("a valid name");
        sent.priority = Priority::High;
        sent.deadline = Some(Instant::now() + Duration::from_secs(3));
        sent.traceparent = Some("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".to_owned());

        let mut metadata = MetadataMap::new();
        attach(&sent, &mut metadata);

        let received = read(&metadata.into_headers(), new_id);
        assert_eq!(received.request_id, sent.request_id);
        assert_eq!(received.tenant, sent.tenant);
        assert_eq!(received.priority, sent.priority);
        assert_eq!(received.deadline, sent.deadline);
        assert_eq!(received.traceparent, sent.traceparent);
    }

    #[test]
    fn the_current_span_is_the_parent_of_spans_on_the_next_hop() {
        opentelemetry::global::set_text_map_propagator(TraceContextPropagator::new());
        let tracer = SdkTracerProvider::builder().build().tracer("test");
        let traced = tracing_subscriber::registry().with(tracing_opentelemetry::layer().with_tracer(tracer));
        let mut sent = CallContext::new(new_id());
        sent.traceparent = Some("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".to_owned());

        let mut metadata = MetadataMap::new();
        let current = tracing::subscriber::with_default(traced, || {
            let span = tracing::info_span!("call");
            span.in_scope(|| attach(&sent, &mut metadata));
            span.context().span().span_context().clone()
        });
        let expected = format!("00-{}-{}-01", current.trace_id(), current.span_id());
        assert_eq!(metadata.get(TRACEPARENT).and_then(|value| value.to_str().ok()), Some(expected.as_str()));
    }

    #[test]
    fn a_call_without_metadata_gets_a_new_id() {
        assert_eq!(read(&HeaderMap::new(), new_id).request_id, new_id());
    }

    #[test]
    fn odd_metadata_is_cleaned_or_ignored() {
        let with = |key, value: &[u8]| {
            let value = http::HeaderValue::from_bytes(value).expect("a header value");
            read(&[(http::HeaderName::from_static(key), value)].into_iter().collect(), new_id)
        };

        assert_eq!(with(REQUEST_ID, "order 7/ü".as_bytes()).request_id.as_str(), "order_7/__");
        assert_eq!(with(REQUEST_ID, b"").request_id, new_id());
        assert_eq!(with(REQUEST_ID, &[b'x'; 999]).request_id.as_str().len(), 128);
        assert_eq!(with(PRIORITY, b"urgent").priority, Priority::Normal);
        assert_eq!(with(TRACEPARENT, &[0xff]).traceparent, None);

        for timeout in ["5", "123456789S", "", "S", "-5S", "5é"] {
            assert_eq!(with(TIMEOUT, timeout.as_bytes()).deadline, None, "{timeout:?}");
        }
    }
}
