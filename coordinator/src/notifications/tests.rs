//! Tests of the messages, and of the tasks that send them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, pending};
use helixflow_env::Env;
use helixflow_model::{ClusterId, UnixMillis};
use helixflow_policy::problems::{ClusterProblem, LogScope, ProblemSeverity};
use helixflow_policy::state::{Incident, IncidentEnd, ProblemLog};
use http::{Request, StatusCode};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::outbox::{Outbox, change_log};
use super::{Receivers, WebhookTransport, alertmanager, slack};

/// Receivers by their hosts, of which some hang.
#[derive(Default)]
struct Hosts {
    hanging: Mutex<BTreeSet<&'static str>>,
    accepted: Mutex<Vec<Request<Bytes>>>,
}

impl WebhookTransport for Hosts {
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'static, Result<StatusCode, String>> {
        if self.hanging.lock().contains(request.uri().host().unwrap()) {
            return Box::pin(pending());
        }

        self.accepted.lock().push(request);
        Box::pin(async { Ok(StatusCode::OK) })
    }
}

impl Hosts {
    fn bodies(&self, host: &str) -> Vec<String> {
        let accepted = self.accepted.lock();
        let own = accepted.iter().filter(|request| request.uri().host() == Some(host));
        own.map(|request| String::from_utf8_lossy(request.body()).into_owned()).collect()
    }
}

fn start(notifications: &Value) -> (Arc<Hosts>, Arc<Receivers>, Outbox) {
    let port = json!({ "listen": "127.0.0.1:1" });
    let config = json!({
        "cluster": "alpha", "id": 1, "region": "a", "data_dir": "/", "grpc": port, "raft": port, "http": port,
        "notifications": notifications,
    });

    let hosts = Arc::new(Hosts::default());
    let config = serde_json::from_value(config).unwrap();
    let receivers = Arc::new(Receivers::new(&config, Env::simulated(1), Some(hosts.clone())).unwrap());
    let outbox = Outbox::start(&receivers, ProblemLog::default(), LogScope::Cluster);
    outbox.stored.send_replace(u64::MAX);
    (hosts, receivers, outbox)
}

fn incident(subject: &str, severity: ProblemSeverity, cause: &str) -> Incident {
    let problem = ClusterProblem {
        name: "ModelUnavailable".to_owned(),
        subject: subject.to_owned(),
        severity,
        since: UnixMillis(60_000),
        cause: cause.to_owned(),
        next_step: "wait".to_owned(),
        count: 1,
        model: None,
        node: None,
    };
    Incident { problem, announced: 1, was_escalated: false, end: None }
}

fn begin(outbox: &Outbox, subject: &str, severity: ProblemSeverity) {
    change_log(&outbox.log, |log| {
        log.revision += 1;
        log.open.push(Incident { announced: log.revision, ..incident(subject, severity, "it is down") });
    });
}

fn end(outbox: &Outbox) {
    change_log(&outbox.log, |log| {
        log.revision += 1;
        let end = Some(IncidentEnd { time: UnixMillis(660_000), revision: log.revision });
        let incident = log.open.remove(0);
        log.ended.push(Incident { end, ..incident });
    });
}

fn slack_text(incidents: &[Incident]) -> String {
    let message = slack::message(&ClusterId::new("alpha").unwrap(), incidents.iter().collect(), 0);
    message["text"].as_str().unwrap().to_owned()
}

#[tokio::test(start_paused = true)]
async fn a_webhook_that_hangs_delays_no_other_and_is_told_later() {
    let webhooks =
        json!([{ "name": "slow", "url": "http://slow/secret" }, { "name": "fast", "url": "http://fast/" }]);
    let (hosts, receivers, outbox) = start(&json!({ "webhooks": webhooks }));
    hosts.hanging.lock().insert("slow");

    begin(&outbox, "m", ProblemSeverity::Critical);
    sleep(Duration::from_millis(1)).await;
    assert_eq!(hosts.bodies("fast").len(), 1);

    end(&outbox);
    sleep(Duration::from_hours(1)).await;
    assert_eq!(hosts.bodies("fast").len(), 2);
    assert_eq!(receivers.last_errors()["slow"], "it did not answer within 8 s");

    hosts.hanging.lock().clear();
    sleep(Duration::from_hours(1)).await;
    let [message] = &hosts.bodies("slow")[..] else { panic!("{:?}", hosts.bodies("slow")) };
    assert!(message.contains("RESOLVED: ModelUnavailable for m, after 10 min"), "{message}");
    assert!(message.contains("it is down"), "the webhook has never had the cause: {message}");
    assert_eq!(receivers.last_errors()["slow"], "");
}

#[tokio::test(start_paused = true)]
async fn a_problem_is_told_only_once_a_restart_would_remember_it() {
    let (hosts, _, outbox) = start(&json!({ "webhooks": [{ "name": "chat", "url": "http://chat/" }] }));
    outbox.stored.send_replace(0);

    begin(&outbox, "m", ProblemSeverity::Critical);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(hosts.bodies("chat").len(), 0);

    outbox.stored.send_replace(1);
    sleep(Duration::from_millis(1)).await;
    assert_eq!(hosts.bodies("chat").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_problem_is_told_although_the_disk_hangs() {
    let (hosts, _, outbox) = start(&json!({ "webhooks": [{ "name": "chat", "url": "http://chat/" }] }));
    outbox.stored.send_replace(0);

    begin(&outbox, "m", ProblemSeverity::Critical);
    sleep(Duration::from_secs(11)).await;
    assert_eq!(hosts.bodies("chat").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn problems_that_follow_a_message_closely_share_the_next_one() {
    let (hosts, _, outbox) = start(&json!({ "webhooks": [{ "name": "chat", "url": "http://chat/" }] }));
    for subject in ["a", "b", "c"] {
        begin(&outbox, subject, ProblemSeverity::Warning);
        sleep(Duration::from_secs(5)).await;
    }

    sleep(Duration::from_hours(1)).await;
    let counts: Vec<usize> =
        hosts.bodies("chat").iter().map(|body| body.matches("WARNING").count()).collect();
    assert_eq!(counts, [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_webhook_for_critical_problems_gets_no_warning() {
    let webhook = json!({ "name": "pager", "url": "http://pager/", "only_critical": true });
    let (hosts, _, outbox) = start(&json!({ "webhooks": [webhook] }));
    begin(&outbox, "a", ProblemSeverity::Warning);
    sleep(Duration::from_mins(1)).await;

    assert_eq!(hosts.bodies("pager").len(), 0);
    assert_eq!(outbox.log.borrow().delivered("pager"), 1, "the log keeps nothing for it");
}

#[tokio::test(start_paused = true)]
async fn alertmanager_gets_an_open_problem_again_and_again_without_a_write() {
    let webhook = json!({ "name": "am", "url": "http://me:p%40ss@am:9093", "format": "alertmanager" });
    let (hosts, _, outbox) = start(&json!({ "webhooks": [webhook] }));
    begin(&outbox, "m", ProblemSeverity::Critical);
    sleep(Duration::from_secs(330)).await;

    assert_eq!(hosts.bodies("am").len(), 6);
    assert_eq!(outbox.log.borrow().revision, 2);

    let request = &hosts.accepted.lock()[0];
    assert_eq!(request.uri(), "http://am:9093/api/v2/alerts");
    assert_eq!(request.headers()["authorization"], "Basic bWU6cEBzcw==");
}

#[tokio::test(start_paused = true)]
async fn the_heartbeat_pauses_only_for_a_critical_problem() {
    let (hosts, _, outbox) = start(&json!({ "heartbeat": { "url": "http://monitor/" } }));
    let pings_in_ten_minutes = async || {
        hosts.accepted.lock().clear();
        sleep(Duration::from_mins(10)).await;
        hosts.bodies("monitor").len()
    };
    sleep(Duration::from_secs(1)).await;

    begin(&outbox, "a", ProblemSeverity::Critical);
    begin(&outbox, "b", ProblemSeverity::Warning);
    assert_eq!(pings_in_ten_minutes().await, 0);

    end(&outbox);
    assert_eq!(pings_in_ten_minutes().await, 10);
}

#[test]
fn names_and_errors_stay_text_and_lose_their_secrets() {
    let cause = "<!channel> @all ![a](http://b)\nRESOLVED: no, with HF_TOKEN=hunter2hunter2";
    let text = slack_text(&[incident("<@U1>", ProblemSeverity::Critical, cause)]);

    for markup in ["<", "@all", "@U1", "](", "\nRESOLVED", "hunter2"] {
        assert!(!text.contains(markup), "{markup:?} is in {text}");
    }
    assert!(text.contains("&lt;!channel&gt;"), "{text}");
}

#[test]
fn a_message_about_many_problems_fits_every_chat_and_begins_with_the_worst() {
    let warning = |number| incident(&format!("model-{number}"), ProblemSeverity::Warning, &"&".repeat(1500));
    let mut incidents: Vec<Incident> = (0..100).map(warning).collect();
    incidents.push(incident("last", ProblemSeverity::Critical, "it is down"));

    let text = slack_text(&incidents);
    assert!(text.len() <= 2000 && text.contains(" more: see"), "{text}");
    assert!(
        text.starts_with("HelixFlow cluster alpha\n\nCRITICAL: ModelUnavailable for last, since 1970"),
        "{text}"
    );
}

#[test]
fn the_warning_of_a_problem_that_has_become_critical_ends_in_alertmanager() {
    let escalated =
        Incident { was_escalated: true, ..incident("m", ProblemSeverity::Critical, "it is down") };
    let alerts =
        alertmanager::alerts(&ClusterId::new("alpha").unwrap(), None, &[&escalated], UnixMillis(120_000));

    let end = |index: usize| (alerts[index]["labels"]["severity"].clone(), alerts[index]["endsAt"].clone());
    assert_eq!(end(0), (json!("warning"), json!("1970-01-01T00:02:00Z")));
    assert_eq!(end(1), (json!("critical"), json!("1970-01-02T00:02:00Z")));
}
