//! Scrubs personal data from Sentry events. Pure.
//!
//! No pattern recognises a name or a prompt, so this is an allow-list: phrases of the source code, numbers in fields of their own,
//! and listed fields whose value has the expected form.

use std::collections::BTreeSet;
use std::io;
use std::ops::Bound::Included;
use std::sync::LazyLock;

use regex::Regex;
use sentry::protocol::{Frame, Stacktrace};

/// Stands for each part of a text that is not sent.
pub(super) const MASK: &str = "[masked]";
/// The shortest phrase that is kept within a text. Shorter ones, such as "is not", occur in any prompt.
const MIN_PHRASE_BYTES: usize = 12;
/// How much of a text is searched, which bounds the cost of a log call.
const MAX_TEXT_BYTES: usize = 2000;
/// The highest error number of Linux.
const MAX_ERRNO: i32 = 133;
/// What is kept beside a mask.
const PUNCTUATION: [char; 7] = [' ', ':', ';', ',', '.', '(', ')'];

/// The functions by which a log call or a panic gets here. With line tables, `Event::dispatch` has only its short name.
const MACHINERY: [&str; 4] = ["Event::dispatch", "tracing_subscriber::", "rust_begin_unwind", "begin_panic"];

/// Fields with free text. Only their known phrases are sent.
const TEXT_FIELDS: [&str; 7] = ["advice", "cause", "error", "message", "problem", "reason", "warning"];

/// Frequent phrases of Rust's own panics and of libraries.
const LIBRARY_PHRASES: [&str; 15] = [
    "assertion `left == right` failed",
    "called `Result::unwrap()` on an `Err` value",
    "connection closed",
    "deadline has elapsed",
    "error trying to connect",
    "index out of bounds",
    "internal error: entered unreachable code",
    "invalid peer certificate",
    "is not a char boundary",
    "is out of bounds of",
    "out of memory",
    "out of range for slice of length",
    "panicked with message",
    "tcp connect error",
    "transport error",
];

/// All text that may be sent: what `build.rs` has found, the list above, and the errors of the operating system.
static PHRASES: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
    let own = include_str!(concat!(env!("OUT_DIR"), "/phrases.txt")).lines();
    let system = (1..=MAX_ERRNO).map(io::Error::from_raw_os_error);
    let system = system.flat_map(|error| [error.to_string(), error.kind().to_string()]);
    own.chain(LIBRARY_PHRASES).map(str::to_owned).chain(system).collect()
});

/// The other fields that are sent, as `name=value`. A client may choose any request id, so only random ones are among them.
static LISTED_FIELDS: LazyLock<Option<Regex>> = LazyLock::new(|| {
    let fields = r"(?x) ^(?:
          (?:epoch|generation|id|node|peer|replica|to) = (?:coordinator-|e|g|node-|replica-) [0-9]+
        | gpu = (?: GPU-[0-9a-f-]{36} | amd-[0-9a-f:.]{1,16} | simulated-[0-9]+ )
        | request_id = (?: [0-9a-f]{16} | [0-9a-f]{8} (?:-[0-9a-f]{4}){3} -[0-9a-f]{12} )
        | pause = [0-9]+ (?:\.[0-9]+)? [nµm]?s
        | service = (?: Gpu\([0-9]+\) | Link | Membership | Telemetry )
        | phase = (?: Draining | Failed | Fetching | Loading | Ready )
        | health = (?: Live | Lost )
        | status = (?: evacuating | failed | healthy | returning | suspect )
    )$";
    Regex::new(fields).ok()
});

/// The second line of defence: PEM blocks, e-mail and IP addresses, and long words with a digit, as keys and tokens are.
static SECRETS: LazyLock<Option<Regex>> = LazyLock::new(|| {
    let secrets = r"(?x)
          -----BEGIN (?s:.*)
        | \S+ @ \S+
        | [0-9]{1,3} (?:\.[0-9]{1,3}){3}
        | [0-9a-fA-F:]* : [0-9a-fA-F]* : [0-9a-fA-F:]* [0-9] [0-9a-fA-F:]*
        | [A-Za-z0-9_.+/-]{16,} [0-9] [A-Za-z0-9_.+/=-]*";
    Regex::new(secrets).ok()
});

/// Builds the tables, which would otherwise delay the first log call.
pub(super) fn prepare() {
    LazyLock::force(&PHRASES);
    LazyLock::force(&LISTED_FIELDS);
    LazyLock::force(&SECRETS);
}

/// Returns the known phrases of a text, with a mask for everything between them.
pub(super) fn text(text: &str) -> String {
    if PHRASES.contains(text) {
        return literal(text);
    }

    let text = &text[..text.floor_char_boundary(MAX_TEXT_BYTES)];
    let mut kept = String::new();
    let mut end = 0;
    for (start, _) in text.char_indices() {
        let begins_word = start >= end && !text[..start].ends_with(char::is_alphanumeric);
        if begins_word && let Some(phrase) = leading_phrase(&text[start..]) {
            kept.extend([masked(&text[end..start]).as_str(), phrase]);
            end = start + phrase.len();
        }
    }

    kept.push_str(&masked(&text[end..]));
    literal(&kept)
}

/// Returns the longest known phrase with which a text begins.
fn leading_phrase(text: &str) -> Option<&'static str> {
    let head = &text[..text.floor_char_boundary(MIN_PHRASE_BYTES)];
    let candidates = PHRASES.range::<str, _>((Included(head), Included(text))).rev().map(String::as_str);
    candidates.filter(|phrase| phrase.len() >= MIN_PHRASE_BYTES && phrase.contains(' ')).find(|phrase| {
        text.strip_prefix(*phrase).is_some_and(|rest| !rest.starts_with(char::is_alphanumeric))
    })
}

fn masked(gap: &str) -> String {
    match gap.trim_matches(PUNCTUATION) {
        "" => gap.to_owned(),
        unknown => gap.replacen(unknown, MASK, 1),
    }
}

/// Returns a text that is compiled into the program, without anything that looks like an address or a key.
pub(super) fn literal(text: &str) -> String {
    SECRETS.as_ref().map_or(MASK.into(), |secrets| secrets.replace_all(text, MASK)).into_owned()
}

/// Returns what is sent of a field that is not a number.
pub(super) fn field(name: &str, value: &str) -> Option<String> {
    if TEXT_FIELDS.contains(&name) {
        return Some(text(value));
    }
    // Of a variant such as `Link("host:port")` the name is enough.
    let value = value.split("(\"").next()?;
    LISTED_FIELDS.as_ref()?.is_match(&format!("{name}={value}")).then(|| value.to_owned())
}

/// Returns a place in the source without the folders of the machine that built the program, which may name its user.
pub(super) fn location(file: &str, line: u32) -> String {
    let of_library = file.split_once("/registry/src/").and_then(|(_, rest)| rest.split_once('/'));
    let file = match of_library {
        Some((_, file)) => file,
        None if file.starts_with('/') => file.rsplit('/').next().unwrap_or_default(),
        None => file,
    };
    format!("{file}:{line}")
}

/// Returns the functions of a printed backtrace, with file names and lines if the program has them, but without folders.
pub(super) fn stacktrace(backtrace: &str) -> Option<Stacktrace> {
    let frames = sentry::integrations::backtrace::parse_stacktrace(backtrace)?.frames.into_iter();
    let frames = frames.filter_map(|Frame { function, filename, lineno, .. }| {
        // The SDK takes the path for a function where it cannot read the line above.
        let function = function.filter(|function| !function.contains('/'))?;
        let in_app = Some(function.trim_start_matches('<').starts_with("helixflow"));
        Some(Frame { function: Some(function), filename, lineno, in_app, ..Frame::default() })
    });

    // The frames of the logging and of the panic hook are the same in all events.
    let is_cause = |frame: &Frame| {
        let is_machinery = |function: &String| MACHINERY.iter().any(|name| function.contains(name));
        !frame.function.as_ref().is_some_and(is_machinery)
    };
    Some(Stacktrace { frames: frames.take_while(is_cause).collect(), ..Stacktrace::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_keeps_the_words_of_the_product_and_of_the_system() {
        let error = "cannot listen on 10.1.2.3:7400 (grpc.listen); free the port or configure another one: \
                     Address already in use (os error 98)";
        assert_eq!(text(error), error.replace("10.1.2.3:7400 (grpc", MASK));
        assert_eq!(text("draining"), "draining");
        assert_eq!(text("Jane is not draining"), MASK);
        assert_eq!(text(&"é".repeat(MAX_TEXT_BYTES)), MASK);
    }

    #[test]
    fn a_listed_field_is_sent_only_in_its_form() {
        for (name, value, sent) in [
            ("replica", "replica-7", Some("replica-7")),
            ("replica", "replica-7 of Jane", None),
            ("gpu", "simulated-0", Some("simulated-0")),
            ("pause", "1.5s", Some("1.5s")),
            ("service", "Link(\"10.1.2.3:7100\")", Some("Link")),
            ("request_id", "00c0ffee00c0ffee", Some("00c0ffee00c0ffee")),
            ("request_id", "jane.doe-1", None),
            ("tenant", "node-1", None),
        ] {
            assert_eq!(field(name, value).as_deref(), sent, "{name}={value}");
        }
    }

    #[test]
    fn a_literal_loses_addresses_and_keys() {
        let key = format!("hfk_{:032x}", u128::MAX / 3);
        for secret in
            ["jane@example.org", "10.1.2.3", "2001:db8::1", &key, "-----BEGIN PRIVATE KEY-----\nMIGH"]
        {
            assert_eq!(literal(&format!("no luck with {secret}")), "no luck with [masked]");
        }

        let panic = "called `Option::unwrap()` on a `None` value";
        assert_eq!(literal(panic), panic);
    }

    #[test]
    fn the_folders_of_the_build_machine_are_not_sent() {
        assert_eq!(location("node/src/run.rs", 3), "node/src/run.rs:3");
        assert_eq!(location("/u/jane/.cargo/registry/src/index/h2-0.4/src/lib.rs", 3), "h2-0.4/src/lib.rs:3");
        assert_eq!(location("/u/jane/src/target/out/raft.rs", 3), "raft.rs:3");

        let backtrace = "   0: <fn() as core::ops::Fn<()>>::call\n             at /u/jane/a.rs:1:2\n   \
                         1: helixflow_node::run\n             at /u/jane/node/src/run.rs:3:4\n";
        let sent = serde_json::to_string(&stacktrace(backtrace)).expect("JSON");
        assert!(
            sent.contains("helixflow_node::run") && sent.contains("run.rs") && !sent.contains("jane"),
            "{sent}"
        );
    }
}
