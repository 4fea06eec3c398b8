//! The prefixes that a replica's requests have used lately. Its reports tell every gateway where a conversation is.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{CacheLosses, CacheReport, PromptPrefix, UsedPrefix};

/// A prefix is reported for this long after its use, so that a gateway may miss several reports.
const RECENT: Duration = Duration::from_secs(2);
/// A prefix belongs to the working set for this long: most tool calls of an agent take less.
const WORKING_SET: Duration = Duration::from_secs(60);
/// After this idle time a prefix counts half, after twice that a third, and so on. At full weight, a long session that has ended would
/// outweigh several new ones, and those would crowd on the replica that was emptiest before.
const DISCOUNT_STEP: Duration = Duration::from_secs(5);
/// A prefix is remembered for this long, unless the log is half full. A warm-up learns of older ones only when it evicts them.
const MEMORY: Duration = Duration::from_secs(300);
const MAX_ENTRIES: usize = 1 << 14;

/// The uses of prefixes, by their hashes.
#[derive(Debug, Default)]
pub struct PrefixLog(BTreeMap<u64, Use>);

#[derive(Debug, Default)]
struct Use {
    /// The tokens by which it exceeds the next shorter prefix.
    tokens: u32,
    /// The number of longer prefixes in its latest prompt. A full report keeps the ends of prompts, which identify conversations.
    longer: usize,
    requests: u32,
    ended: Duration,
}

impl Use {
    const fn idle(&self, now: Duration) -> Duration {
        if self.requests > 0 { Duration::ZERO } else { now.saturating_sub(self.ended) }
    }
}

impl PrefixLog {
    /// Records the start of a request, whose prefixes are in ascending length.
    pub fn begin(&mut self, prefixes: &[PromptPrefix]) {
        let mut shorter = 0;
        for (prefix, longer) in prefixes.iter().zip((0..prefixes.len()).rev()) {
            let added = prefix.tokens.saturating_sub(std::mem::replace(&mut shorter, prefix.tokens));
            if self.0.len() < MAX_ENTRIES || self.0.contains_key(&prefix.hash) {
                let entry = self.0.entry(prefix.hash).or_default();
                // The last one is the whole prompt, whose end the next turn's prefixes cover again.
                entry.tokens = if longer == 0 { 0 } else { added };
                entry.longer = if prefix.tokens == 0 { 0 } else { longer };
                entry.requests += 1;
            }
        }
    }

    /// Records its end.
    pub fn end(&mut self, prefixes: &[PromptPrefix], now: Duration) {
        for prefix in prefixes {
            if let Some(entry) = self.0.get_mut(&prefix.hash) {
                entry.requests = entry.requests.saturating_sub(1);
                entry.ended = now;
            }
        }
    }

    /// Returns the estimated tokens of the prompts that were used within some time. A shared prefix counts once.
    pub fn tokens_within(&self, time: Duration, now: Duration) -> u64 {
        self.0.values().filter(|entry| entry.idle(now) < time).map(|entry| u64::from(entry.tokens)).sum()
    }

    /// Returns the report for gateways, and forgets old prefixes.
    pub fn report(&mut self, losses: CacheLosses, now: Duration) -> CacheReport {
        let idle = |entry: &Use| entry.idle(now);
        let memory = if self.0.len() < MAX_ENTRIES / 2 { MEMORY } else { WORKING_SET };
        self.0.retain(|_, entry| idle(entry) < memory);

        let mut recent: Vec<_> = self.0.iter().filter(|(_, entry)| idle(entry) < RECENT).collect();
        recent.sort_by_key(|(_, entry)| entry.longer);

        let recent = recent.into_iter().take(CacheReport::MAX_RECENT);
        let weight = |entry: &Use| entry.tokens / (1 + idle(entry).div_duration_f32(DISCOUNT_STEP) as u32);
        let working_set = self.0.values().filter(|entry| idle(entry) < WORKING_SET);
        CacheReport {
            recent: recent.map(|(hash, entry)| UsedPrefix { hash: *hash, idle: idle(entry) }).collect(),
            working_set: working_set.map(weight).fold(0, u32::saturating_add),
            losses,
            ..CacheReport::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A shared prefix of 1,000 tokens, one of 3,000, and the whole prompt.
    fn prompt(number: u64) -> [PromptPrefix; 3] {
        [(0, 1000), (number << 1, 3000), (number << 1 | 1, 3200)]
            .map(|(hash, tokens)| PromptPrefix { hash, tokens })
    }

    #[test]
    fn a_prefix_is_reported_while_it_is_used_and_fades_from_the_working_set_within_a_minute() {
        let mut log = PrefixLog::default();
        log.begin(&prompt(1));
        log.begin(&prompt(2));
        log.end(&prompt(1), Duration::from_secs(600));

        let mut at = |seconds| {
            let report = log.report(CacheLosses::default(), Duration::from_secs(seconds));
            (report.recent.iter().map(|prefix| prefix.idle.as_secs()).collect::<Vec<_>>(), report.working_set)
        };
        assert_eq!(at(601), (vec![1, 0, 1, 0, 0], 5000));
        assert_eq!(at(603), (vec![0; 3], 5000));
        assert_eq!([at(605).1, at(615).1], [4000, 3500]);
        assert_eq!(at(660), (vec![0; 3], 3000));

        let within = |seconds| log.tokens_within(Duration::from_secs(seconds), Duration::from_secs(660));
        assert_eq!([within(60), within(61)], [3000, 5000]);
    }

    #[test]
    fn a_full_report_keeps_the_ends_of_prompts_and_the_log_is_bounded() {
        let mut log = PrefixLog::default();
        (1..=MAX_ENTRIES as u64).for_each(|number| log.begin(&prompt(number)));
        let recent = log.report(CacheLosses::default(), Duration::ZERO).recent;
        assert_eq!((recent.len(), log.0.len()), (CacheReport::MAX_RECENT, MAX_ENTRIES));
        assert!(recent.iter().all(|prefix| prefix.hash & 1 == 1));
    }
}
