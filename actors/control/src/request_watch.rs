//! Finds the requests that an engine holds without working on them, while it serves others.
//!
//! For example, vLLM waits for a block of its disk tier that never arrives, and so never schedules a request.
//!
//! 1. The request has no token. Three samples of the engine's metrics in a row show that no prompt is being computed, although the cache has
//!    room. The request is *idle*, and the node sends the engine further prompts as if it were not there.
//! 2. A request that was sent later gets its first token. So the engine has passed over the idle one, and is not just busy.
//! 3. After the stall limit, the request is *parked*. The node cancels it, and the gateway sends it to another replica.
//!
//! A long prefill never passes the first step, and a wait behind a full batch never passes the second. An engine without metrics is not judged.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::Priority;

/// The samples in a row that make a request idle. One alone may be older than the node's own counts.
const IDLE_SAMPLES: u32 = 3;
/// Requests that are sent within this time may reach the scheduler in either order, since a long prompt takes a while to parse.
const ARRIVAL_MARGIN: Duration = Duration::from_secs(2);
/// The tokens by which a sequence may grow the KV cache with one step, if it begins a new block.
const BLOCK_TOKENS: f64 = 16.0;

/// A request that the engine has got.
#[derive(Clone, Copy, Debug, Default)]
pub struct WatchedRequest {
    /// The request's priority.
    pub priority: Priority,
    /// Whether the request is the node's own probe.
    pub is_probe: bool,
    /// Whether the request needs an adapter, and may have to wait for one of the engine's slots.
    pub needs_adapter: bool,
}

/// An engine's metrics at one moment. A value is `None` if the engine does not report it.
#[derive(Clone, Copy, Debug, Default)]
pub struct BatchSample {
    /// The requests that the engine computes, in prefill or in decoding.
    pub running: Option<f64>,
    /// The requests in the engine's queue.
    pub waiting: Option<f64>,
    /// The used share of the KV cache.
    pub kv_usage: Option<f64>,
    /// The size of the KV cache in tokens.
    pub kv_tokens: Option<f64>,
    /// Whether the KV cache is so full that requests may have to wait for memory.
    pub is_cache_full: bool,
}

/// The verdict on a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestProgress {
    /// The engine may be working on the request, or has a reason not to.
    Normal,
    /// The engine is not working on the request.
    Idle,
    /// The engine has not worked on the request for the stall limit, and has served a later one.
    Parked,
}

/// The requests at one engine, or at one of its data-parallel ranks. Times count from any origin.
#[derive(Debug)]
pub struct RequestWatch {
    stall_limit: Duration,
    requests: BTreeMap<u64, Entry>,
    last_kv_usage: Option<f64>,
    /// The outputs of all requests since the last sample.
    recent_outputs: u32,
}

#[derive(Debug)]
struct Entry {
    request: WatchedRequest,
    /// The time of the last output, or else that at which the request was sent.
    silent_since: Duration,
    has_output: bool,
    /// Whether the request has had an output since the last sample.
    is_decoding: bool,
    idle_samples: u32,
    is_passed_over: bool,
}

impl RequestWatch {
    /// Returns a watch without requests.
    pub const fn new(stall_limit: Duration) -> Self {
        Self { stall_limit, requests: BTreeMap::new(), last_kv_usage: None, recent_outputs: 0 }
    }

    /// Records that a request is sent to the engine.
    pub fn add(&mut self, id: u64, request: WatchedRequest, now: Duration) {
        let entry = Entry {
            request,
            silent_since: now,
            has_output: false,
            is_decoding: false,
            idle_samples: 0,
            is_passed_over: false,
        };
        self.requests.insert(id, entry);
    }

    /// Forgets a request that has ended.
    pub fn remove(&mut self, id: u64) {
        self.requests.remove(&id);
    }

    /// Records a token of a request.
    pub fn record_output(&mut self, id: u64, now: Duration) {
        let Some(entry) = self.requests.get_mut(&id) else { return };
        let request = entry.request;
        let is_first = !entry.has_output;
        let sent_at = entry.silent_since;

        *entry = Entry {
            request,
            silent_since: now,
            has_output: true,
            is_decoding: true,
            idle_samples: 0,
            is_passed_over: false,
        };
        self.recent_outputs = self.recent_outputs.saturating_add(1);

        if is_first {
            self.pass_over_earlier_requests(request, sent_at);
        }
    }

    fn pass_over_earlier_requests(&mut self, later: WatchedRequest, sent_at: Duration) {
        let earlier =
            self.requests.values_mut().filter(|entry| entry.silent_since + ARRIVAL_MARGIN <= sent_at);

        for entry in earlier {
            let should_go_first = entry.request.priority >= later.priority && !entry.request.needs_adapter;

            // A probe is sent only to an engine that has computed nothing for a while, so no request has a reason to wait then.
            entry.is_passed_over |= should_go_first || later.is_probe;
        }
    }

    /// Records the engine's metrics.
    pub fn record_sample(&mut self, sample: BatchSample) {
        let decoding = self.requests.values().filter(|entry| entry.is_decoding).count() as f64;
        let has_room = !sample.is_cache_full || decoding == 0.0;
        let could_work = has_room && !self.may_compute_prompt(sample, decoding);

        for entry in self.requests.values_mut() {
            // An engine's parser may keep tokens back for minutes. Only the size of the batch tells that from a request that has left it.
            let can_tell = !entry.has_output || sample.running.is_some();
            let is_silent = !std::mem::take(&mut entry.is_decoding);

            if could_work && can_tell && is_silent {
                entry.idle_samples = entry.idle_samples.saturating_add(1);
            } else {
                entry.idle_samples = 0;
                entry.is_passed_over = false;
            }
        }

        self.last_kv_usage = sample.kv_usage;
        self.recent_outputs = 0;
    }

    /// Whether the engine may be computing more than the requests that are seen decoding.
    fn may_compute_prompt(&self, sample: BatchSample, decoding: f64) -> bool {
        let batch_has_prompt = match sample.running.zip(sample.waiting) {
            Some((running, waiting)) => running > decoding || waiting < 1.0,
            None => sample.kv_usage.is_none(),
        };

        // SGLang does not count a prompt as running until its last chunk.
        let growth = sample.kv_usage.zip(self.last_kv_usage).map_or(0.0, |(now, before)| now - before);
        let decoded_tokens = 2.0 * f64::from(self.recent_outputs) + BLOCK_TOKENS * decoding;
        let explained_growth = sample.kv_tokens.map_or(0.0, |size| decoded_tokens / size.max(1.0));

        batch_has_prompt || growth > explained_growth
    }

    /// Judges a request as of the last sample.
    pub fn progress(&self, id: u64, now: Duration) -> RequestProgress {
        let Some(entry) = self.requests.get(&id).filter(|entry| entry.idle_samples >= IDLE_SAMPLES) else {
            return RequestProgress::Normal;
        };

        let is_overdue = now.saturating_sub(entry.silent_since) >= self.stall_limit;
        if is_overdue && entry.is_passed_over { RequestProgress::Parked } else { RequestProgress::Idle }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STALL_LIMIT: Duration = Duration::from_secs(120);
    const SUBJECT: u64 = 0;
    const STREAM: u64 = 1;
    const SHORT: u64 = 2;

    /// Ten minutes of an engine that has the subject from the start, without a token for it, and decodes another stream.
    #[derive(Clone, Copy)]
    struct Scene {
        subject: WatchedRequest,
        /// Whether the subject has had a token before.
        has_begun: bool,
        /// A request that is sent and answered every 20 s.
        short_request: Option<WatchedRequest>,
        sample: BatchSample,
        /// The tokens that the KV cache gains with each sample.
        growth: f64,
    }

    fn passed_over() -> Scene {
        let sample = BatchSample {
            running: Some(1.0),
            waiting: Some(1.0),
            kv_usage: Some(0.1),
            kv_tokens: Some(10_000_000.0),
            is_cache_full: false,
        };

        let subject = WatchedRequest::default();
        Scene { subject, has_begun: false, short_request: Some(subject), sample, growth: 16.0 }
    }

    /// Returns the seconds after which the subject is first idle, and first parked.
    fn play(mut scene: Scene) -> (Option<u64>, Option<u64>) {
        let mut watch = RequestWatch::new(STALL_LIMIT);
        watch.add(SUBJECT, scene.subject, Duration::ZERO);
        watch.add(STREAM, WatchedRequest::default(), Duration::ZERO);
        if scene.has_begun {
            watch.record_output(SUBJECT, Duration::ZERO);
        }

        let mut idle_at = None;
        for second in (2..600).step_by(2) {
            let now = Duration::from_secs(second);
            watch.record_output(STREAM, now);

            if let Some(request) = scene.short_request.filter(|_| second % 20 == 0) {
                watch.add(SHORT, request, now);
                watch.record_output(SHORT, now);
                watch.remove(SHORT);
            }

            scene.sample.kv_usage = scene.sample.kv_usage.map(|usage| usage + scene.growth / 10_000_000.0);
            watch.record_sample(scene.sample);

            assert_eq!(watch.progress(STREAM, now), RequestProgress::Normal);
            match watch.progress(SUBJECT, now) {
                RequestProgress::Normal => {}
                RequestProgress::Idle => idle_at = idle_at.or(Some(second)),
                RequestProgress::Parked => return (idle_at, Some(second)),
            }
        }

        (idle_at, None)
    }

    fn with_sample(change: impl FnOnce(&mut BatchSample)) -> Scene {
        let mut scene = passed_over();
        change(&mut scene.sample);
        scene
    }

    #[test]
    fn a_request_that_is_passed_over_frees_its_room_at_once_and_is_parked_after_the_stall_limit() {
        assert_eq!(play(passed_over()), (Some(6), Some(120)));
    }

    #[test]
    fn a_stream_that_has_left_the_batch_is_parked_too() {
        assert_eq!(play(Scene { has_begun: true, ..passed_over() }).1, Some(120));
    }

    #[test]
    fn a_long_prefill_is_left_alone() {
        let in_the_batch = with_sample(|sample| sample.running = Some(2.0));
        assert_eq!(play(in_the_batch), (None, None));

        let fills_the_cache = Scene { growth: 8192.0, ..passed_over() };
        assert_eq!(play(fills_the_cache), (None, None));
    }

    #[test]
    fn a_request_that_waits_for_its_turn_is_not_parked() {
        let high = WatchedRequest { priority: Priority::High, ..WatchedRequest::default() };
        let with_adapter = WatchedRequest { needs_adapter: true, ..WatchedRequest::default() };

        for (what, scene) in [
            ("behind a full batch", Scene { short_request: None, ..passed_over() }),
            ("for memory", with_sample(|sample| sample.is_cache_full = true)),
            ("behind a higher priority", Scene { short_request: Some(high), ..passed_over() }),
            ("for an adapter's slot", Scene { subject: with_adapter, ..passed_over() }),
            ("before the scheduler", with_sample(|sample| sample.waiting = Some(0.0))),
        ] {
            assert_eq!(play(scene).1, None, "{what}");
        }
    }

    #[test]
    fn a_probe_passes_over_requests_of_any_priority() {
        let subject = WatchedRequest { priority: Priority::Low, ..WatchedRequest::default() };
        let probe = WatchedRequest { is_probe: true, ..WatchedRequest::default() };

        assert_eq!(play(Scene { subject, short_request: Some(probe), ..passed_over() }).1, Some(120));
    }

    #[test]
    fn an_engine_is_judged_only_as_far_as_its_metrics_allow() {
        assert_eq!(play(with_sample(|sample| *sample = BatchSample::default())), (None, None));

        let only_usage = with_sample(|sample| sample.running = None);
        assert_eq!(play(only_usage).1, Some(120));
        assert_eq!(play(Scene { has_begun: true, ..only_usage }), (None, None));
    }
}
