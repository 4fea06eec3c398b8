//! Tests what the Sentry SDK sends: with generated personal data in every input of an event, with event floods, and with a
//! server that hangs.

mod server;

use std::io;
use std::panic::catch_unwind;
use std::process::Command;

use anyhow::{Result, ensure};
use helixflow_env::sentry::SentryConfig;
use helixflow_model::{CoordinatorId, ReplicaId};
use proptest::prelude::Strategy;
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use serde_json::json;
use tracing_subscriber::layer::SubscriberExt;

use super::*;
use crate::daemon::service::Daemon;
use server::SentryServer;

/// The number of random cases, in `make test` and with `HELIXFLOW_FULL_COUNTS`.
const CASES: (usize, usize) = (100, 1000);
/// Makes the test program the process that reports. The panic hook and the log belong to a whole process.
const DSN_VARIABLE: &str = "HELIXFLOW_TEST_SENTRY_DSN";
/// No event is dropped, and its breadcrumbs are of its own case.
const UNLIMITED: Limits = Limits {
    per_location: u32::MAX,
    total: u32::MAX,
    breadcrumbs: 2,
    send_timeout: Duration::from_secs(180),
    flush_timeout: Duration::from_secs(180),
};

const NAMES: [&str; 6] =
    ["Jane Doe", "Zoë Müller", "María José Núñez", "Иван Петров", "山田太郎", "Siobhán O'Connor"];
const PROMPT_WORDS: [&str; 20] = [
    "please", "tell", "my", "doctor", "that", "the", "salary", "is", "not", "a", "secret", "write", "letter",
    "about", "divorce", "error", "failed", "why", "model", "of",
];
/// Names, addresses, and the product's API key, join token, access token and private key.
const FORMS: [&str; 12] = [
    "[A-Z][a-z]{4,9} [A-Z][a-z]{4,11}",
    "[1-9][0-9]{0,2} [A-Z][a-z]{4,9} (Street|Road|Avenue), [0-9]{5} [A-Z][a-z]{4,9}",
    r"[a-z]{3,8}\.[a-z]{3,9}@[a-z]{4,9}\.(com|org|de)",
    r"(1?[1-9][0-9]\.){3}[1-9][0-9]",
    "2001:db8:[0-9a-f]{4}::[0-9a-f]{4}",
    r"[a-z]{5,9}-[0-9]\.[a-z]{5,9}\.internal",
    "/srv/[a-z]{6,9}/models",
    r"\+[1-9][0-9] [0-9]{3} [0-9]{7}",
    "hfk_[0-9a-f]{32}",
    r"(node|coordinator|operator)\.[0-9a-f]{32}\.[0-9a-f]{32}",
    r"eyJ[A-Za-z0-9_-]{20}\.eyJ[A-Za-z0-9_-]{40}\.[A-Za-z0-9_-]{43}",
    "MIGH[A-Za-z0-9+/]{60}",
];

/// Texts that must not be sent, and one text with all of them.
#[derive(Debug)]
struct Case {
    secrets: Vec<String>,
    text: String,
}

impl Case {
    fn leaked(&self, request: &str) -> Vec<&String> {
        self.secrets.iter().filter(|secret| request.contains(*secret)).collect()
    }
}

fn case_count() -> usize {
    let full = std::env::var_os("HELIXFLOW_FULL_COUNTS").is_some_and(|value| value == "1");
    if full { CASES.1 } else { CASES.0 }
}

/// Returns the same cases in every process.
fn cases(count: usize) -> Vec<Case> {
    let form = |form| proptest::string::string_regex(form).expect("a regular expression").boxed();
    let mut parts = Vec::from(FORMS.map(form));
    parts.push(select(&NAMES[..]).prop_map(str::to_owned).boxed());
    parts.push(
        proptest::collection::vec(select(&PROMPT_WORDS[..]), 6..12).prop_map(|all| all.join(" ")).boxed(),
    );

    let separator = select(&[" ", ", ", ": ", "\n", "=", "\" \""][..]);
    let cases = (parts.prop_shuffle(), separator).prop_map(|(secrets, separator): (Vec<String>, &str)| {
        let in_pem = |secret: &String| match secret.starts_with("MIGH") {
            true => format!("-----BEGIN PRIVATE KEY-----\n{secret}\n-----END PRIVATE KEY-----"),
            false => secret.clone(),
        };
        Case { text: secrets.iter().map(in_pem).collect::<Vec<_>>().join(separator), secrets }
    });

    let mut runner = TestRunner::deterministic();
    (0..count).map(|_| cases.new_tree(&mut runner).expect("a case").current()).collect()
}

fn sdk_options(dsn: &str) -> Result<ClientOptions> {
    let config: SentryConfig = toml::from_str(&format!("dsn = {{ eu-1 = {dsn:?} }}"))?;
    options(&config, &"eu-1".parse()?)?.context("no DSN")
}

fn start(dsn: &str, limits: Limits) -> Result<ErrorEvents> {
    let daemon = Daemon::Coordinator(CoordinatorId(2));
    let origin = Origin { cluster: "alpha".parse()?, region: "eu-1".parse()?, daemon };
    ErrorEvents::start(sdk_options(dsn)?, origin, limits)
}

/// Puts a case on every way into three events: an error, a panic, and the end of the daemon.
fn misbehave(events: &ErrorEvents, number: usize, Case { secrets, text }: &Case) {
    let _call =
        tracing::info_span!("call", request_id = %format!("{number:016x}"), tenant = text, path = text)
            .entered();

    let full = io::Error::from_raw_os_error(28);
    let chain = anyhow::Error::new(full).context(text.clone()).context(format!("cannot listen on {text}"));
    let chain: &(dyn Error + 'static) = chain.as_ref();
    tracing::info_span!("write", request_id = %secrets[0]).in_scope(|| {
        tracing::info!(node = %secrets[1], gpu = %secrets[2], phase = ?secrets[3], message = text, "{text}");
    });
    tracing::warn!(reason = ?text, prompt = text, code = 79, "driver reports a fault: {text}");
    tracing::error!(replica = %ReplicaId(7), error = chain, address = %text, cause = %text, "shard failed");

    let panicked = catch_unwind(|| match number % 4 {
        0 => panic!("{text}"),
        1 => drop(text.parse::<u8>().map_err(|_| text).unwrap()),
        2 => panic!("a literal of 10.1.2.3"),
        _ => drop(text[..number + 10_000].to_owned()),
    });
    assert!(panicked.is_err());

    events.report_exit(&io::Error::other(format!("{text}: {}", io::Error::from_raw_os_error(13))));
}

fn report_cases(dsn: &str) -> Result<()> {
    let events = start(dsn, UNLIMITED)?;
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(events.layer()))?;
    std::panic::set_hook(Box::new(|_| {}));
    events.watch_panics();

    for (number, case) in cases(case_count()).iter().enumerate() {
        misbehave(&events, number, case);
        events.flush();
    }

    Ok(())
}

/// Checks the context of a case's events. Their texts are compared whole, so not even a part of a secret is in them.
fn check_context(number: usize, [error, panic, exit]: &[Value; 3]) {
    let exception = |event: &Value| event["exception"]["values"][0].clone();
    let cause = "cannot listen on [masked]: No space left on device (os error 28)";
    assert_eq!(
        (&exception(error)["type"], &exception(error)["value"]),
        (&json!("shard failed"), &json!(cause))
    );
    assert_eq!(error["extra"], json!({ "replica": "replica-7", "error": cause, "cause": MASK }));

    let [info, warning] = [0, 1].map(|index| &error["breadcrumbs"]["values"][index]);
    assert_eq!((&info["message"], &info["data"]), (&json!(MASK), &json!({ "message": MASK })));

    let request = format!("{number:016x}");
    assert_eq!(warning["message"], "driver reports a fault: [masked]");
    assert_eq!(warning["data"], json!({ "reason": MASK, "code": 79, "request_id": request }));

    let panics = [
        MASK,
        "called `Result::unwrap()` on an `Err` value: [masked]",
        "a literal of [masked]",
        "[masked] is out of bounds of [masked]",
    ];

    assert_eq!(exception(panic)["value"], panics[number % 4]);
    assert_eq!(
        (&panic["level"], &exception(panic)["mechanism"]["handled"]),
        (&json!("fatal"), &json!(false))
    );
    assert_eq!(exception(exit)["value"], "[masked]: Permission denied (os error 13)");

    for event in [error, panic] {
        let tags = ["cluster", "region", "role", "id", "request_id"].map(|tag| event["tags"][tag].as_str());
        assert_eq!(tags, ["alpha", "eu-1", "coordinator", "coordinator-2", request.as_str()].map(Some));
        assert!(event["tags"]["location"].as_str().is_some_and(|at| at.starts_with(file!())), "{event}");
        let frames = exception(event)["stacktrace"].to_string();
        assert!(frames.contains("misbehave") && !frames.contains('/'), "{frames}");
        assert!(!frames.contains("ErrorEvents"), "{frames}");
    }
}

#[test]
fn no_name_address_prompt_or_key_reaches_the_server_but_the_context_does() -> Result<()> {
    if let Ok(dsn) = std::env::var(DSN_VARIABLE) {
        return report_cases(&dsn);
    }

    let server = SentryServer::start(0)?;
    let mut process = Command::new(std::env::current_exe()?);
    let output = process.arg("no_name_address_prompt_or_key").env(DSN_VARIABLE, &server.dsn).output()?;
    ensure!(output.status.success(), "{output:?}");

    for (number, case) in cases(case_count()).iter().enumerate() {
        let received = [server.next_event()?, server.next_event()?, server.next_event()?];
        for (request, _) in &received {
            ensure!(case.leaked(request).is_empty(), "{:?} is in {request}", case.leaked(request));
        }
        check_context(number, &received.map(|(_, event)| event));
    }

    ensure!(server.requests.try_recv().is_err(), "there are more events than were checked");
    Ok(())
}

#[test]
fn the_check_finds_every_secret_in_an_event_that_is_not_masked() -> Result<()> {
    let server = SentryServer::start(0)?;
    let client = sentry::Client::with_options(sdk_options(&server.dsn)?);
    for case in cases(20) {
        client.capture_event(Event { message: Some(case.text.clone()), ..Event::default() }, None);
        assert_eq!(case.leaked(&server.next_event()?.0).len(), FORMS.len() + 2);
    }

    Ok(())
}

#[test]
fn a_flood_of_errors_is_a_few_events() -> Result<()> {
    let server = SentryServer::start(0)?;
    let events = start(&server.dsn, Limits { per_location: LIMITS.per_location, ..UNLIMITED })?;
    (0..1000).for_each(|_| events.report_exit(&io::Error::other("again")));
    events.flush();
    assert_eq!(server.requests.try_iter().count(), 3);
    Ok(())
}

#[test]
fn a_spent_budget_leaves_room_for_a_panic_and_returns_after_a_minute() {
    let mut budget = Budget::default();
    let now = Instant::now();
    let admitted = (0..100).filter_map(|line| budget.admit(&LIMITS, now, &line.to_string(), Level::Error));
    assert_eq!(admitted.count(), 30);
    assert_eq!(budget.admit(&LIMITS, now, "panic", Level::Fatal), Some(70));
    assert_eq!(budget.admit(&LIMITS, now + WINDOW / 2, "0", Level::Error), None);
    assert_eq!(budget.admit(&LIMITS, now + WINDOW, "0", Level::Error), Some(1));
}

#[test]
fn a_server_that_hangs_blocks_no_caller() -> Result<()> {
    let server = SentryServer::start(usize::MAX)?;
    let limits = Limits {
        send_timeout: Duration::from_secs(86_400),
        flush_timeout: Duration::from_millis(10),
        ..UNLIMITED
    };
    let events = start(&server.dsn, limits)?;

    for _ in 0..2 * QUEUE {
        events.report_exit(&io::Error::other("again"));
        events.flush();
    }

    assert!(lock(&events.budget).dropped > 0, "the queue is not full");
    Ok(())
}

#[test]
fn events_arrive_again_after_a_connection_that_is_never_answered() -> Result<()> {
    let server = SentryServer::start(1)?;
    let events = start(&server.dsn, Limits { send_timeout: Duration::from_millis(500), ..UNLIMITED })?;

    // On a loaded machine, the short timeout may hit a good connection too.
    let has_arrived = (0..20).any(|_| {
        events.report_exit(&io::Error::other("again"));
        events.flush();
        server.requests.try_recv().is_ok()
    });
    assert!(has_arrived);

    Ok(())
}

#[test]
fn the_debug_form_of_the_configuration_has_no_key() -> Result<()> {
    let config: SentryConfig = toml::from_str(r#"dsn = { eu-1 = "https://secret@127.0.0.1/7" }"#)?;
    let shown = format!("{config:?}");
    assert!(shown.contains("eu-1") && !shown.contains("secret"), "{shown}");
    Ok(())
}
