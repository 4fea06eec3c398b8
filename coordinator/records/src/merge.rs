//! Streaming merge of the entries from many files and databases into records. Memory does not grow with their number.

use std::collections::{BTreeMap, VecDeque};

use futures::future::{join_all, ready};
use futures::{StreamExt, stream};
use helixflow_proto::v1::{ReadRecordsRequest, RecordEntry};

use crate::Entries;
use crate::entry::{UNFINISHED, matches, precedence};

/// Attempts that begin within this time are one record, so that no client has a request computed for ever as the same one. It includes
/// the difference between clocks. The databases have the same.
const REPEAT_WINDOW_MS: i64 = 5 * 60 * 1000;
/// The most records that wait for repetitions. Above 1,700 requests a second this shortens the window.
const MAX_WAITING: usize = 1 << 19;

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
    let records = entries.map(Some).chain(stream::once(ready(None))).flat_map(move |entry| {
        let records = match entry {
            Some(Ok(entry)) => merger.add(entry),
            Some(Err(problem)) => return stream::iter(vec![Err(problem)]),
            None => std::mem::take(&mut merger).finish(),
        };
        stream::iter(
            records.into_iter().filter(|record| matches(record, &request)).map(Ok).collect::<Vec<_>>(),
        )
    });
    records.boxed()
}

/// The records for which further entries may come.
#[derive(Default)]
struct Merger {
    /// By their ids, and the beginnings of their first attempts.
    waiting: BTreeMap<(String, i64), Waiting>,
    /// The ends of attempts, in their order.
    ends: VecDeque<(i64, (String, i64))>,
}

struct Waiting {
    best: RecordEntry,
    /// When its latest attempt ended; `None` while that runs, which may take any time.
    ended: Option<i64>,
}

impl Merger {
    /// Adds the next entry, and returns the records that are final now.
    fn add(&mut self, entry: RecordEntry) -> Vec<RecordEntry> {
        let now = entry.written_unix_ms;
        let ended = (entry.outcome != UNFINISHED).then_some(now);
        let key = |after: i64| (entry.id.clone(), entry.began_unix_ms.saturating_add(after));
        let key = match self.waiting.range_mut(key(-REPEAT_WINDOW_MS)..=key(REPEAT_WINDOW_MS)).next() {
            Some((key, known)) => {
                known.ended = ended;
                if precedence(&entry) > precedence(&known.best) {
                    known.best = entry;
                }
                key.clone()
            }
            None => {
                let key = key(0);
                self.waiting.insert(key.clone(), Waiting { best: entry, ended });
                key
            }
        };
        self.ends.extend(ended.map(|at| (at, key)));
        let mut records = Vec::new();
        while self.ends.len() > MAX_WAITING
            || self.ends.front().is_some_and(|(at, _)| now.saturating_sub(*at) > REPEAT_WINDOW_MS)
        {
            let Some((at, key)) = self.ends.pop_front() else { break };
            if self.waiting.get(&key).is_some_and(|known| known.ended == Some(at)) {
                records.extend(self.waiting.remove(&key).map(|known| known.best));
            }
        }
        records
    }

    fn finish(self) -> Vec<RecordEntry> {
        let mut records: Vec<_> = self.waiting.into_values().map(|known| known.best).collect();
        records.sort_by_key(|record| record.written_unix_ms);
        records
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
            let (mut files, mut expected) = (vec![Vec::new(); 4], Vec::new());
            for (id, (first, attempts)) in requests.into_iter().enumerate() {
                let (mut now, mut entries) = (first, Vec::new());
                for (number, (file, pause, duration, generated_tokens, outcome)) in (0..).zip(attempts) {
                    let (id, began_unix_ms) = (format!("{id:02}"), first + number * REPEAT_WINDOW_MS / 3);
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
            let (id, outcome, time) = ("same".to_owned(), OK.to_owned(), minute * 60_000);
            RecordEntry { id, outcome, began_unix_ms: time, written_unix_ms: time, ..Default::default() }
        };
        assert_eq!(read(&[(0..15).map(repetition).collect()], 0, None), [0, 6, 12].map(repetition));
    }

    #[test]
    fn a_record_leaves_the_memory_after_the_window() {
        let mut merger = Merger::default();
        for second in 0..1000 {
            let (id, outcome) = (second.to_string(), OK.to_owned());
            merger.add(RecordEntry { id, outcome, written_unix_ms: second * 1000, ..Default::default() });
        }
        assert_eq!(merger.waiting.len(), 301);
    }
}
