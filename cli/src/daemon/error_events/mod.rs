//! Turns the errors and panics of a daemon into events for Sentry, and its other log lines into their breadcrumbs.
//!
//! Every text passes through `mask` before it is stored. No caller waits for the network, except for the flush at the end.

mod mask;
mod sender;
mod settings;
#[cfg(test)]
mod tests;

use std::backtrace::Backtrace;
use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::fmt::Debug;
use std::panic::PanicHookInfo;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use sentry::protocol::{Breadcrumb, Event, Exception, Mechanism, Value};
use sentry::{ClientOptions, Level};
use tokio::time::Instant;
use tracing::field::{Field, Visit};
use tracing::{Span, Subscriber, span};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::{LookupSpan, SpanRef};
use tracing_subscriber::{Layer, Registry};

use mask::MASK;
use sender::Task;
pub(crate) use settings::options;

use crate::daemon::service::{Origin, Service};

/// What the targets of HelixFlow's own log calls begin with.
const OWN: &str = "helixflow";
/// The field of spans and the tag of events with the id of a request.
const REQUEST_ID: &str = "request_id";
/// The time for which events are counted.
const WINDOW: Duration = Duration::from_secs(60);
/// Events that wait for the sender: those of a window, and room for panics.
const QUEUE: usize = 64;

/// The bounds of reporting.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    /// Events from one place in the code within a window.
    per_location: u32,
    /// Events within a window. Panics and the error with which the daemon ends are sent beyond it.
    total: u32,
    /// The recent log lines that an event has.
    breadcrumbs: usize,
    /// How long Sentry may take for an event until the next one gets a new connection.
    send_timeout: Duration,
    /// How long the end of the process waits for its last events.
    flush_timeout: Duration,
}

/// Enough to see what goes wrong, while a loop of errors on every node of a fleet does not use up Sentry's quota at once.
const LIMITS: Limits = Limits {
    per_location: 3,
    total: 30,
    breadcrumbs: 30,
    send_timeout: Duration::from_secs(30),
    flush_timeout: Duration::from_secs(5),
};

/// The events of the present window.
#[derive(Default)]
struct Budget {
    began: Option<Instant>,
    by_location: BTreeMap<String, u32>,
    /// Events that were dropped since the last one that was admitted.
    dropped: u64,
}

impl Budget {
    /// Counts an event. If it may be sent, returns how many were dropped before it.
    fn admit(&mut self, limits: &Limits, now: Instant, location: &str, level: Level) -> Option<u64> {
        if self.began.is_none_or(|began| now.duration_since(began) >= WINDOW) {
            self.began = Some(now);
            self.by_location.clear();
        }

        let is_spent = level != Level::Fatal && self.by_location.values().sum::<u32>() >= limits.total;
        let count = self.by_location.entry(location.to_owned()).or_default();
        if is_spent || *count >= limits.per_location {
            self.dropped += 1;
            return None;
        }

        *count += 1;
        Some(std::mem::take(&mut self.dropped))
    }
}

/// Collects the events of a process. Clones share everything.
#[derive(Clone)]
pub(crate) struct ErrorEvents {
    limits: Limits,
    queue: SyncSender<Task>,
    budget: Arc<Mutex<Budget>>,
    breadcrumbs: Arc<Mutex<VecDeque<Breadcrumb>>>,
}

impl ErrorEvents {
    /// Starts the thread that sends.
    pub(crate) fn start(options: ClientOptions, origin: Origin, limits: Limits) -> anyhow::Result<Self> {
        mask::prepare();
        let (queue, tasks) = sync_channel(QUEUE);
        std::thread::Builder::new()
            .name("sentry".to_owned())
            .spawn(move || sender::run(tasks, &options, &origin, limits.send_timeout))
            .context("starting the thread for Sentry: raise the process limit")?;
        Ok(Self { limits, queue, budget: Arc::default(), breadcrumbs: Arc::default() })
    }

    /// Returns the layer that follows the log, whatever the filter of the log itself is.
    pub(crate) fn layer<S: Subscriber + for<'a> LookupSpan<'a>>(&self) -> impl Layer<S> + use<S> {
        let wanted =
            Targets::new().with_default(tracing::Level::ERROR).with_target(OWN, tracing::Level::INFO);
        self.clone().with_filter(wanted)
    }

    /// Reports all panics from now on. The hook does not flush: a task's panic leaves the process running, and that of the main
    /// thread unwinds to the flush at the end.
    pub(crate) fn watch_panics(&self) {
        let events = self.clone();
        let next = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            events.report_panic(panic);
            next(panic);
        }));
    }

    fn report_panic(&self, panic: &PanicHookInfo<'_>) {
        let value = match panic.payload().downcast_ref::<&'static str>() {
            Some(literal) => Some(mask::literal(literal)),
            None => panic.payload_as_str().map(mask::text),
        };

        let mechanism = Mechanism { ty: "panic".to_owned(), handled: Some(false), ..Mechanism::default() };
        let exception =
            Exception { ty: "panic".to_owned(), value, mechanism: Some(mechanism), ..Exception::default() };
        let request = Span::current()
            .with_subscriber(|(id, dispatch)| request_id(&dispatch.downcast_ref::<Registry>()?.span(id)?));
        let location = panic.location().map(|at| mask::location(at.file(), at.line())).unwrap_or_default();
        self.send(new_event(Level::Fatal, exception, request.flatten()), location, Backtrace::force_capture);
    }

    /// Reports the error with which the daemon ends. It gets no stack trace, which would be the same for all of them.
    pub(crate) fn report_exit<E: Error + 'static>(&self, error: &E) {
        let ty = std::any::type_name::<E>().rsplit("::").next().unwrap_or_default().to_owned();
        let exception = Exception { ty, value: Some(mask::text(&chain(error))), ..Exception::default() };
        self.send(new_event(Level::Fatal, exception, None), "exit".to_owned(), Backtrace::disabled);
    }

    /// Waits for the events so far, but no longer than the limit.
    pub(crate) fn flush(&self) {
        let (done, flushed) = sync_channel(1);
        if self.queue.try_send(Task::Flush(done)).is_ok() {
            // An unreachable Sentry must not keep the process from exiting.
            let _ = flushed.recv_timeout(self.limits.flush_timeout);
        }
    }

    fn send(&self, mut event: Event<'static>, location: String, backtrace: fn() -> Backtrace) {
        let now = Instant::now();
        let Some(dropped) = lock(&self.budget).admit(&self.limits, now, &location, event.level) else {
            return;
        };

        if dropped > 0 {
            event.extra.insert("dropped_events".to_owned(), dropped.into());
        }

        event.tags.insert("location".to_owned(), location);
        event.breadcrumbs = lock(&self.breadcrumbs).iter().cloned().collect();
        if self.queue.try_send(Task::Send(Box::new(event), backtrace())).is_err() {
            lock(&self.budget).dropped += dropped + 1;
        }
    }

    fn remember(&self, breadcrumb: Breadcrumb) {
        let mut breadcrumbs = lock(&self.breadcrumbs);
        if breadcrumbs.len() >= self.limits.breadcrumbs {
            breadcrumbs.pop_front();
        }
        breadcrumbs.push_back(breadcrumb);
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for ErrorEvents {
    /// Runs for every request, so it only copies the id. Its form is checked when an event needs it.
    fn on_new_span(&self, attributes: &span::Attributes<'_>, id: &span::Id, context: Context<'_, S>) {
        let mut request = SpanRequest(None);
        attributes.record(&mut request);
        if request.0.is_some()
            && let Some(span) = context.span(id)
        {
            span.extensions_mut().replace(request);
        }
    }

    fn on_event(&self, line: &tracing::Event<'_>, context: Context<'_, S>) {
        let metadata = line.metadata();
        let mut fields = Fields::default();
        line.record(&mut fields);

        let Fields { message, mut data } = fields;
        let request = context.event_span(line).and_then(|span| request_id(&span));
        let level = match *metadata.level() {
            tracing::Level::ERROR => Level::Error,
            tracing::Level::WARN => Level::Warning,
            _ => Level::Info,
        };

        let target = metadata.target();
        if level == Level::Error {
            // Sentry shows the type as the title. The words of libraries are not known.
            let ty =
                message.clone().filter(|text| text != MASK).unwrap_or_else(|| format!("error in {target}"));
            let value = data.get("error").or(data.get("reason")).and_then(Value::as_str).map(str::to_owned);
            let event = new_event(level, Exception { ty, value, ..Exception::default() }, request.clone());
            let event = Event { logger: Some(target.to_owned()), extra: data.clone(), ..event };
            let location = mask::location(metadata.file().unwrap_or(target), metadata.line().unwrap_or(0));
            self.send(event, location, Backtrace::force_capture);
        }

        if target.starts_with(OWN) {
            data.extend(request.map(|id| (REQUEST_ID.to_owned(), id.into())));
            let category = Some(target.to_owned());
            self.remember(Breadcrumb { category, level, message, data, ..Breadcrumb::default() });
        }
    }
}

/// Starts reporting errors and panics, if the region of the daemon has a DSN.
pub(crate) fn start(Service { sentry, origin, .. }: &Service) -> anyhow::Result<Option<ErrorEvents>> {
    let Some(config) = sentry else { return Ok(None) };
    let Some(options) = options(config, &origin.region)? else { return Ok(None) };
    let errors = ErrorEvents::start(options, origin.clone(), LIMITS)?;
    errors.watch_panics();
    Ok(Some(errors))
}

fn new_event(level: Level, exception: Exception, request: Option<String>) -> Event<'static> {
    let tags = request.into_iter().map(|id| (REQUEST_ID.to_owned(), id)).collect();
    Event { level, exception: vec![exception].into(), tags, ..Event::default() }
}

fn chain(error: &(dyn Error + 'static)) -> String {
    anyhow::Chain::new(error).map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The request id of a span, not masked yet.
struct SpanRequest(Option<String>);

impl Visit for SpanRequest {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == REQUEST_ID {
            self.0 = Some(format!("{value:?}"));
        }
    }
}

/// Returns the id of the innermost request around a span, if it may be sent.
fn request_id<'a, S: LookupSpan<'a>>(span: &SpanRef<'a, S>) -> Option<String> {
    let id = span.scope().find_map(|span| {
        let extensions = span.extensions();
        extensions.get::<SpanRequest>()?.0.clone()
    })?;
    mask::field(REQUEST_ID, &id)
}

/// What may be sent of a log line.
#[derive(Default)]
struct Fields {
    message: Option<String>,
    data: BTreeMap<String, Value>,
}

impl Fields {
    fn keep(&mut self, field: &Field, value: impl Into<Value>) {
        self.data.insert(field.name().to_owned(), value.into());
    }
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        match mask::field(field.name(), value) {
            // The text of the call comes first; a field may have the same name.
            Some(text) if field.name() == "message" && self.message.is_none() => self.message = Some(text),
            Some(text) => self.keep(field, text),
            None => {}
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_error(&mut self, field: &Field, value: &(dyn Error + 'static)) {
        self.record_str(field, &chain(value));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.keep(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.keep(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.keep(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.keep(field, value);
    }
}
