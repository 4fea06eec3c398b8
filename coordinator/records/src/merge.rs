//! Streaming merge of the entries from many files and databases into records. Memory does not grow with their number.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

use futures::future::{Either, join_all, ready};
use futures::{StreamExt, stream};
use helixflow_proto::v1::{ReadRecordsRequest, RecordEntry};
use prost::Message;

use crate::Entries;
use crate::entry::{OK, UNFINISHED, matches, precedence};

/// Attempts that begin within this time are one record, so that no client has a request computed for ever as the same one. It includes
/// the difference between clocks. The databases have the same.
const REPEAT_WINDOW_MS: i64 = 5 * 60 * 1000;
/// The most records that wait for repetitions. Above 1,700 requests a second this shortens the window.
const MAX_WAITING: usize = 1 << 19;
/// The most of them that wait as whole entries, of about a kilobyte each.
const MAX_WHOLE: usize = 1 << 13;

/// Returns what to ask the files and databases for: another attempt of a record may have begun outside the reader's times.
pub fn widen(request: &ReadRecordsRequest) -> ReadRecordsRequest {
    ReadRecordsRequest {
        since_unix_ms: request.since_unix_ms.saturating_sub(REPEAT_WINDOW_MS),
        until_unix_ms: request.until_unix_ms.map(|until| until.saturating_add(REPEAT_WINDOW_MS)),
        ..request.clone()
    }
}

/// Returns the entries of all sources in the order in which they were written.
pub fn interleave(sources: Vec<Entries>) -> Entries {
    // All at once, so that the timeouts of those that do not answer run side by side.
    let first = join_all(sources.into_iter().map(StreamExt::into_future));
    let ordered = |heads| {
        stream::unfold(heads, |mut heads: Vec<(Option<Result<RecordEntry, String>>, Entries)>| async move {
            heads.retain(|(head, _)| head.is_some());
            let written =
                |head: &Option<Result<RecordEntry, _>>| Some(head.as_ref()?.as_ref().ok()?.written_unix_ms);
            let (head, rest) = heads.iter_mut().min_by_key(|(head, _)| written(head))?;
            let oldest = std::mem::replace(head, rest.next().await)?;
            Some((oldest, heads))
        })
    };
    stream::once(first).flat_map(ordered).boxed()
}

/// Returns the records that a reader asks for, from the entries of [`widen`] in the order in which they were written.
pub fn to_records(entries: Entries, request: ReadRecordsRequest) -> Entries {
    let mut merger = Merger::default();
    let records = entries.map(Some).chain(stream::once(ready(None))).flat_map(move |entry| match entry {
        Some(Ok(entry)) => {
            Either::Left(stream::iter(merger.add(entry).into_iter().map(Ok).collect::<Vec<_>>()))
        }
        Some(Err(problem)) => Either::Left(stream::iter(vec![Err(problem)])),
        None => Either::Right(stream::iter(std::mem::take(&mut merger).finish().map(Ok))),
    });

    records
        .filter(move |record| ready(record.as_ref().ok().is_none_or(|record| matches(record, &request))))
        .boxed()
}

/// The hash of a record's id, and the beginning of its first attempt.
type Key = (u64, i64);

/// The records for which further entries may come.
#[derive(Default)]
struct Merger {
    waiting: BTreeMap<Key, Waiting>,
    /// The ends of attempts, in their order.
    ends: VecDeque<(i64, Key)>,
}

struct Waiting {
    best: Best,
    /// When its latest attempt ended; `None` while that runs, which may take any time.
    ended: Option<i64>,
}

/// The entry of a record that has got furthest so far.
enum Best {
    Whole(Box<RecordEntry>),
    /// An older failure, encoded. A retry may still replace it.
    Encoded(Box<[u8]>),
    /// An older success, which has been returned. Its repetitions are dropped.
    Returned,
}

impl Best {
    fn take(&mut self) -> Option<Box<RecordEntry>> {
        match std::mem::replace(self, Self::Returned) {
            Self::Whole(entry) => Some(entry),
            Self::Encoded(bytes) => RecordEntry::decode(&*bytes).ok().map(Box::new),
            Self::Returned => None,
        }
    }

    fn offer(&mut self, entry: RecordEntry) {
        let Some(mut best) = self.take() else { return };
        if precedence(&entry) > precedence(&best) {
            *best = entry;
        }
        *self = Self::Whole(best);
    }

    /// Frees most of the memory, and returns the record if it is a success.
    fn shrink(&mut self) -> Option<RecordEntry> {
        let entry = self.take()?;
        if entry.outcome == OK {
            return Some(*entry);
        }
        *self = Self::Encoded(entry.encode_to_vec().into());
        None
    }
}

impl Merger {
    /// Adds the next entry, and returns the records that are final now.
    fn add(&mut self, entry: RecordEntry) -> Vec<RecordEntry> {
        let now = entry.written_unix_ms;
        let ended = (entry.outcome != UNFINISHED).then_some(now);
        let mut hasher = DefaultHasher::new();
        entry.id.hash(&mut hasher);

        let id = hasher.finish();
        let began = entry.began_unix_ms;
        let window =
            (id, began.saturating_sub(REPEAT_WINDOW_MS))..=(id, began.saturating_add(REPEAT_WINDOW_MS));
        let key = if let Some((key, known)) = self.waiting.range_mut(window).next() {
            known.ended = ended;
            known.best.offer(entry);
            *key
        } else {
            self.waiting.insert((id, began), Waiting { best: Best::Whole(Box::new(entry)), ended });
            (id, began)
        };

        let mut records = Vec::new();
        while self.ends.len() >= MAX_WAITING
            || self.ends.front().is_some_and(|(at, _)| now.saturating_sub(*at) > REPEAT_WINDOW_MS)
        {
            let Some((at, key)) = self.ends.pop_front() else { break };
            if self.waiting.get(&key).is_some_and(|entry| entry.ended == Some(at)) {
                records.extend(
                    self.waiting.remove(&key).and_then(|mut entry| entry.best.take()).map(|entry| *entry),
                );
            }
        }

        if let Some(at) = ended {
            records.extend(self.shrink_oldest());
            self.ends.push_back((at, key));
        }

        records
    }

    /// Shrinks the record that the next end pushes out of the most recent ones.
    fn shrink_oldest(&mut self) -> Option<RecordEntry> {
        let (at, key) = self.ends.get(self.ends.len().checked_sub(MAX_WHOLE)?)?;
        self.waiting.get_mut(key).filter(|entry| entry.ended == Some(*at))?.best.shrink()
    }

    /// Returns the remaining records in the order of their ends, and last those that have not ended.
    fn finish(mut self) -> impl Iterator<Item = RecordEntry> {
        let running = self.waiting.iter().filter(|(_, entry)| entry.ended.is_none());
        let mut running: Vec<Key> = running.map(|(key, _)| *key).collect();
        running.sort_by_key(|(_, began)| *began);
        let keys = self.ends.into_iter().map(|(_, key)| key).chain(running);
        keys.filter_map(move |key| Some(*self.waiting.get_mut(&key)?.best.take()?))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use proptest::prelude::*;

    use super::*;
    use crate::entry::{CANCELLED, OK};

    /// An attempt at a request: its coordinator, the pause before it, its duration, and how it ends.
    fn attempt() -> impl Strategy<Value = (usize, i64, i64, u32, &'static str)> {
        let outcome = prop::sample::select(vec![OK, CANCELLED, UNFINISHED]);
        (0..3_usize, 1..REPEAT_WINDOW_MS / 4, 1..10 * REPEAT_WINDOW_MS, 0..4_u32, outcome)
    }

    fn read(files: &[Vec<RecordEntry>], since_unix_ms: i64, until_unix_ms: Option<i64>) -> Vec<RecordEntry> {
        let request = ReadRecordsRequest { since_unix_ms, until_unix_ms, ..Default::default() };
        let source = |file: &Vec<RecordEntry>| {
            let mut entries: Vec<_> =
                file.iter().filter(|entry| matches(entry, &widen(&request))).cloned().collect();
            entries.sort_by_key(|entry| entry.written_unix_ms);
            stream::iter(entries).map(Ok).boxed()
        };
        let records = to_records(interleave(files.iter().map(source).collect()), request.clone());
        records.map(Result::unwrap).collect().now_or_never().unwrap()
    }

    proptest! {
        #[test]
        fn each_request_is_one_record_in_one_of_two_periods(
            requests in prop::collection::vec((0..20 * REPEAT_WINDOW_MS, prop::collection::vec(attempt(), 1..4)), 1..20),
            border in 0..20 * REPEAT_WINDOW_MS,
        ) {
            // The last one is a database, which has a copy of each entry.
            let mut files = vec![Vec::new(); 4];
            let mut expected = Vec::new();
            for (id, (first, attempts)) in requests.into_iter().enumerate() {
                let mut now = first;
                let mut entries = Vec::new();
                for (number, (file, pause, duration, generated_tokens, outcome)) in (0..).zip(attempts) {
                    let id = format!("{id:02}");
                    let began_unix_ms = first + number * REPEAT_WINDOW_MS / 3;
                    let begun = RecordEntry {
                        id, began_unix_ms, written_unix_ms: now + pause, outcome: UNFINISHED.into(), ..Default::default()
                    };

                    now += pause + duration;
                    let ended = RecordEntry { written_unix_ms: now, generated_tokens, outcome: outcome.into(), ..begun.clone() };
                    for list in files.get_disjoint_mut([file, 3]).unwrap().into_iter().chain([&mut entries]) {
                        list.extend([begun.clone(), ended.clone()]);
                    }
                }

                expected.extend(entries.into_iter().max_by_key(precedence));
            }

            let mut records = [read(&files, 0, Some(border)), read(&files, border, None)].concat();
            records.sort_by_key(|record| record.id.clone());
            prop_assert_eq!(records, expected);
        }
    }

    #[test]
    fn a_request_that_is_repeated_all_the_time_is_a_new_record_after_each_window() {
        let repetition = |minute: i64| {
            let id = "same".to_owned();
            let outcome = OK.to_owned();
            let time = minute * 60_000;
            RecordEntry { id, outcome, began_unix_ms: time, written_unix_ms: time, ..Default::default() }
        };
        assert_eq!(read(&[(0..15).map(repetition).collect()], 0, None), [0, 6, 12].map(repetition));
    }

    #[test]
    fn a_burst_is_not_held_whole_and_its_retries_still_merge() {
        let entry = |id: usize, outcome: &str| RecordEntry {
            id: id.to_string(),
            outcome: outcome.into(),
            ..Default::default()
        };

        let mut merger = Merger::default();
        let count = 3 * MAX_WHOLE;
        let first = (0..count).map(|id| entry(id, [OK, CANCELLED][id % 2]));
        let mut records: Vec<_> = first.flat_map(|entry| merger.add(entry)).collect();
        assert_eq!(
            merger.waiting.values().filter(|entry| matches!(entry.best, Best::Whole(_))).count(),
            MAX_WHOLE
        );

        records.extend((0..count).flat_map(|id| merger.add(entry(id, OK))));
        records.extend(merger.finish());
        records.sort_by_key(|record| record.id.parse::<usize>().unwrap());
        assert!(records.into_iter().eq((0..count).map(|id| entry(id, OK))));
    }

    #[test]
    fn a_record_leaves_the_memory_after_the_window() {
        let mut merger = Merger::default();
        for second in 0..1000 {
            let id = second.to_string();
            let outcome = OK.to_owned();
            merger.add(RecordEntry { id, outcome, written_unix_ms: second * 1000, ..Default::default() });
        }

        assert_eq!(merger.waiting.len(), 301);
    }
}
