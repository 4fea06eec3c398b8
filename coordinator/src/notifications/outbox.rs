//! A log of problems with one task for each webhook, which tells it the news.

use std::sync::Arc;
use std::time::Duration;

use helixflow_model::Backoff;
use helixflow_policy::problems::LogScope;
use helixflow_policy::state::{Incident, ProblemLog};
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::config::{HEARTBEAT, WebhookConfig, WebhookFormat};
use super::{Receivers, alertmanager, slack};

const RETRY: Backoff = Backoff { first: Duration::from_secs(1), longest: Duration::from_secs(30) };
/// The pause after a message is the configured delay divided by this. What happens meanwhile goes into one message.
const PAUSES_PER_DELAY: u32 = 4;
/// How long a message waits until its log is stored. A disk that hangs must not silence the coordinator.
const STORE_PATIENCE: Duration = Duration::from_secs(10);

/// Sends until it is dropped.
pub(super) struct Outbox {
    pub(super) log: watch::Sender<ProblemLog>,
    /// The last revision of the log whose write has ended, with or without success.
    pub(super) stored: watch::Sender<u64>,
    _tasks: JoinSet<()>,
}

impl Outbox {
    pub(super) fn start(receivers: &Arc<Receivers>, log: ProblemLog, scope: LogScope) -> Self {
        let stored = watch::Sender::new(log.revision);
        let log = watch::Sender::new(log);
        let mut tasks = JoinSet::new();

        for webhook in receivers.config.webhooks() {
            let sender = WebhookSender {
                receivers: Arc::clone(receivers),
                webhook: webhook.clone(),
                log: log.clone(),
                stored: stored.subscribe(),
                scope,
            };
            tasks.spawn(sender.run());
        }

        if scope == LogScope::Cluster {
            tasks.spawn(ping_while_healthy(Arc::clone(receivers), log.subscribe()));
        }

        Self { log, stored, _tasks: tasks }
    }
}

/// Changes a log, and wakes its readers if there is a new revision.
pub(super) fn change_log(log: &watch::Sender<ProblemLog>, change: impl FnOnce(&mut ProblemLog)) {
    log.send_if_modified(|log| {
        let before = log.revision;
        change(log);
        log.revision != before
    });
}

struct WebhookSender {
    receivers: Arc<Receivers>,
    webhook: WebhookConfig,
    log: watch::Sender<ProblemLog>,
    stored: watch::Receiver<u64>,
    scope: LogScope,
}

impl WebhookSender {
    async fn run(self) {
        let name = &self.webhook.name;
        let mut changes = self.log.subscribe();
        let mut last_sent: Option<Instant> = None;
        let mut failures: u32 = 0;

        loop {
            let log = changes.borrow_and_update().clone();
            let is_repeat_due = last_sent.is_none_or(|sent| sent.elapsed() >= alertmanager::REPEAT_INTERVAL);

            let Some(body) = self.body(&log, is_repeat_due) else {
                self.record_delivery(&log);

                // This task has a sender of the log, so the channel stays open.
                let _ = timeout(alertmanager::REPEAT_INTERVAL / 4, changes.changed()).await;
                continue;
            };

            self.wait_until_stored(&log).await;
            let outcome = self.receivers.post(&self.webhook, &body).await;
            self.receivers.record(name, &outcome);

            if outcome.is_ok() {
                failures = 0;
                last_sent = Some(Instant::now());
                self.record_delivery(&log);
                sleep(self.receivers.config.delay() / PAUSES_PER_DELAY).await;
            } else {
                failures = failures.saturating_add(1);
                sleep(RETRY.pause(failures)).await;
            }
        }
    }

    /// Waits until the news in a log would outlast a crash. Otherwise a webhook might hear of a problem, but never of its end.
    async fn wait_until_stored(&self, log: &ProblemLog) {
        if log.news(log.delivered(&self.webhook.name)).next().is_none() {
            return;
        }

        let mut stored = self.stored.clone();
        let _ = timeout(STORE_PATIENCE, stored.wait_for(|stored| *stored >= log.revision)).await;
    }

    /// Returns the request that is due, if any.
    fn body(&self, log: &ProblemLog, is_repeat_due: bool) -> Option<Value> {
        let receivers = &self.receivers;
        let told = log.delivered(&self.webhook.name);
        let is_wanted = |incident: &&Incident| self.webhook.wants(incident.problem.severity);
        let news: Vec<&Incident> = log.news(told).filter(is_wanted).collect();

        match self.webhook.format {
            WebhookFormat::Slack => {
                (!news.is_empty()).then(|| slack::message(&receivers.cluster, news, told))
            }
            WebhookFormat::Alertmanager => {
                let ended = news.iter().copied().filter(|incident| incident.end.is_some());
                let incidents: Vec<&Incident> = ended.chain(log.open.iter().filter(is_wanted)).collect();

                let is_due = !news.is_empty() || (is_repeat_due && !incidents.is_empty());
                let reporter = (self.scope == LogScope::CutOff).then_some(receivers.coordinator);
                is_due.then(|| {
                    alertmanager::alerts(&receivers.cluster, reporter, &incidents, receivers.wall_clock())
                })
            }
        }
    }

    /// Records that the webhook knows this revision of the log. Without news that would be a needless write, and news itself.
    fn record_delivery(&self, sent: &ProblemLog) {
        let name = &self.webhook.name;
        if sent.news(sent.delivered(name)).next().is_some() {
            change_log(&self.log, |log| log.record_delivery(name, sent.revision));
        }
    }
}

async fn ping_while_healthy(receivers: Arc<Receivers>, log: watch::Receiver<ProblemLog>) {
    let Some(heartbeat) = receivers.config.heartbeat() else { return };

    loop {
        if !log.borrow().has_critical() {
            let outcome = receivers.ping(heartbeat).await;
            receivers.record(HEARTBEAT, &outcome);
        }

        sleep(heartbeat.interval()).await;
    }
}
