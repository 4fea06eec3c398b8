//! The Jinja environment for published chat templates.
//!
//! It follows Hugging Face's transformers: blocks are trimmed, loops support `break`, strings have Python's methods,
//! Jinja2's further filters exist, and `raise_exception`, `strftime_now` and a `tojson` without HTML escapes are defined.

use jiff::Timestamp;
use jiff::fmt::strtime;
use jiff::tz::TimeZone;
use minijinja::syntax::SyntaxConfig;
use minijinja::value::ValueKind;
use minijinja::{Environment, Error, ErrorKind, State, Value};

use super::{json, sorting};

/// The variable that passes the time (seconds since 1970, UTC) to `strftime_now`. Templates are unlikely to use this
/// name.
pub(crate) const TIME_VARIABLE: &str = "__render_time";

/// The fuel of the shortest chat, where one unit is one instruction or 64 bytes of output. It ends endless loops early, but not every
/// allocation is charged.
const BASE_FUEL: u64 = 2_000_000;
/// The templates of Gemma 4, gpt-oss and GLM look at all other messages for each message or call.
const FUEL_PER_PAIR_OF_MESSAGES: u64 = 1000;
const FUEL_PER_BYTE: u64 = 64;

/// Returns the fuel for a chat with so many messages and bytes. A long chat reaches the CPU time limit of its process first.
pub(crate) const fn fuel(messages: usize, bytes: usize) -> u64 {
    let pairs = (messages as u64).pow(2);
    BASE_FUEL + pairs * FUEL_PER_PAIR_OF_MESSAGES + bytes as u64 * FUEL_PER_BYTE
}

/// An exception that the template raised with `raise_exception`.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct TemplateException(pub(crate) String);

/// Returns an environment without templates.
pub(crate) fn environment() -> Result<Environment<'static>, Error> {
    let mut environment = Environment::new();
    environment.set_syntax(SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).build()?);
    environment.set_fuel(Some(BASE_FUEL));
    environment.set_unknown_method_callback(minijinja_contrib::pycompat::unknown_method_callback);
    minijinja_contrib::add_to_environment(&mut environment);
    environment.add_filter("tojson", json::to_json);

    environment.add_filter("sort", sorting::sort);
    environment.add_filter("dictsort", sorting::dictsort);
    environment.add_test("iterable", is_iterable);
    environment.add_test("sequence", is_sequence);
    environment.add_function("raise_exception", raise_exception);
    environment.add_function("strftime_now", strftime_now);
    Ok(environment)
}

/// As in Jinja2, none is not iterable. Templates ask this of `tools` before they take its length.
fn is_iterable(value: &Value) -> bool {
    !value.is_none() && value.try_iter().is_ok()
}

/// As in Jinja2, whatever has a length and items is a sequence, also a string or a mapping.
fn is_sequence(value: &Value) -> bool {
    matches!(value.kind(), ValueKind::Undefined | ValueKind::String | ValueKind::Seq | ValueKind::Map)
        || (value.kind() == ValueKind::Iterable && value.len().is_some())
}

fn raise_exception(message: String) -> Result<String, Error> {
    Err(Error::new(ErrorKind::InvalidOperation, message.clone()).with_source(TemplateException(message)))
}

/// Formats the render time in UTC.
fn strftime_now(state: &State<'_, '_>, format: &str) -> Result<String, Error> {
    let format_error = |cause: jiff::Error| {
        let problem = format!("strftime_now: {format:?} cannot be formatted");
        Error::new(ErrorKind::InvalidOperation, problem).with_source(cause)
    };

    let seconds = state.lookup(TIME_VARIABLE).and_then(|value| value.as_i64()).ok_or_else(|| {
        Error::new(ErrorKind::UndefinedError, "strftime_now: the template has overwritten the render time")
    })?;
    let now = Timestamp::from_second(seconds).map_err(format_error)?.to_zoned(TimeZone::UTC);
    strtime::format(format, &now).map_err(format_error)
}
