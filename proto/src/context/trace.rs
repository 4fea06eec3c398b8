//! The W3C trace context: in the headers of a call, or in a message that several requests share.

use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry::propagation::{Extractor, Injector};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

use super::CallContext;

pub(super) const TRACEPARENT: &str = "traceparent";

/// Makes the span of another process the parent of `span`.
pub fn set_parent(span: &Span, traceparent: Option<&str>) {
    let value = traceparent.and_then(|text| HeaderValue::from_str(text).ok());
    let headers = value.map(|value| (HeaderName::from_static(TRACEPARENT), value)).into_iter().collect();
    set_parent_from(&headers, span);
}

/// Makes the span that the headers of a call name the parent of `span`.
pub(super) fn set_parent_from(headers: &HeaderMap, span: &Span) {
    if !headers.contains_key(TRACEPARENT) {
        return;
    }
    let parent =
        opentelemetry::global::get_text_map_propagator(|propagator| propagator.extract(&Headers(headers)));
    // Fails only without a subscriber that exports traces, when no parent is needed.
    let _ = span.set_parent(parent);
}

/// Makes the current span the parent of the server's spans. Without tracing in this process there is no span, and the trace
/// context of the original caller is forwarded unchanged.
pub(super) fn inject_current_span(headers: &mut HeaderMap) {
    let span = Span::current().context();
    opentelemetry::global::get_text_map_propagator(|propagator| {
        propagator.inject_context(&span, &mut HeadersMut(headers));
    });
}

impl CallContext {
    /// Returns the parent for spans of the receiver: the current span, or that of the original caller when this process does not
    /// trace.
    pub fn current_traceparent(&self) -> Option<String> {
        let mut headers = HeaderMap::new();
        inject_current_span(&mut headers);
        let current = headers.get(TRACEPARENT).and_then(|value| value.to_str().ok());
        current.map(str::to_owned).or_else(|| self.traceparent.clone())
    }
}

struct HeadersMut<'a>(&'a mut HeaderMap);

impl Injector for HeadersMut<'_> {
    fn set(&mut self, key: &str, value: String) {
        if let Ok(key) = key.parse::<HeaderName>()
            && let Ok(value) = value.parse::<HeaderValue>()
        {
            self.0.insert(key, value);
        }
    }
}

struct Headers<'a>(&'a HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).and_then(|value| value.to_str().ok())
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(HeaderName::as_str).collect()
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::RequestId;
    use opentelemetry::trace::{TraceContextExt, TracerProvider};
    use opentelemetry_sdk::propagation::TraceContextPropagator;
    use opentelemetry_sdk::trace::SdkTracerProvider;
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    const CALLER: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    fn context() -> CallContext {
        let mut context = CallContext::new(RequestId::new("r-1").expect("a valid name"));
        context.traceparent = Some(CALLER.to_owned());
        context
    }

    #[test]
    fn a_span_of_the_receiver_is_a_child_of_the_current_span() {
        opentelemetry::global::set_text_map_propagator(TraceContextPropagator::new());
        let tracer = SdkTracerProvider::builder().build().tracer("test");
        let traced = tracing_subscriber::registry().with(tracing_opentelemetry::layer().with_tracer(tracer));
        let (sender, receiver) = tracing::subscriber::with_default(traced, || {
            let sender = tracing::info_span!("sender");
            let receiver = tracing::info_span!("receiver");
            let traceparent = sender.in_scope(|| context().current_traceparent());
            set_parent(&receiver, traceparent.as_deref());
            [sender, receiver].map(|span| span.context().span().span_context().clone()).into()
        });

        assert_eq!(sender.trace_id(), receiver.trace_id());
        assert_ne!(sender.span_id(), receiver.span_id());
    }

    #[test]
    fn a_process_without_tracing_forwards_the_trace_context_of_its_caller() {
        assert_eq!(context().current_traceparent().as_deref(), Some(CALLER));
    }
}
