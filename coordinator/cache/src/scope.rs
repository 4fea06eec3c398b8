//! The cached answers of one tenant and scope, with the index of their questions.

use std::collections::BTreeMap;

use crate::index::FlatIndex;
use crate::{CacheError, CachedAnswer, Question};

/// The number of an insertion. Serial numbers rise across all scopes, so they give the order of eviction.
pub(crate) type Serial = u64;

pub(crate) struct Scope {
    index: FlatIndex<Label>,
    entries: BTreeMap<Serial, Entry>,
    /// The entry of each question, by [`Question::id`].
    serials: BTreeMap<u64, Serial>,
    entry_bytes: usize,
}

/// What a scan needs to know about an entry.
struct Label {
    serial: Serial,
    expires_unix_ms: i64,
}

struct Entry {
    question_id: u64,
    /// The row of the question's embedding in the index.
    row: usize,
    answer: CachedAnswer,
}

/// Estimates the memory of an entry.
fn bytes_of(answer: &CachedAnswer) -> usize {
    let texts = [
        &answer.model,
        &answer.model_version,
        &answer.numerics_class,
        &answer.text,
        &answer.reasoning,
        &answer.stop,
    ];

    // The nodes of a B-tree that grows at its end are half empty.
    2 * (size_of::<(Serial, Entry)>() + size_of::<(u64, Serial)>())
        + texts.into_iter().chain(&answer.content).map(String::capacity).sum::<usize>()
        + answer.token_ids.capacity() * size_of::<u32>()
}

impl Scope {
    pub(crate) const fn new(dimensions: usize, is_quantized: bool) -> Self {
        let index = FlatIndex::new(dimensions, is_quantized);
        Self { index, entries: BTreeMap::new(), serials: BTreeMap::new(), entry_bytes: 0 }
    }

    /// Returns the unexpired answer to the most similar question, with that similarity.
    pub(crate) fn nearest(
        &self,
        embedding: &[f32],
        now_unix_ms: i64,
    ) -> Result<Option<(f32, CachedAnswer)>, CacheError> {
        let nearest = self.index.nearest(embedding, |label| label.expires_unix_ms > now_unix_ms)?;
        Ok(nearest.and_then(|(label, similarity)| {
            Some((similarity, self.entries.get(&label.serial)?.answer.clone()))
        }))
    }

    /// Stores an answer, which replaces an earlier answer to the same question.
    pub(crate) fn insert(
        &mut self,
        serial: Serial,
        question: &Question,
        answer: CachedAnswer,
    ) -> Result<(), CacheError> {
        let label = Label { serial, expires_unix_ms: answer.expires_unix_ms };
        let row = self.index.push(label, &question.embedding)?;
        self.entry_bytes += bytes_of(&answer);
        self.entries.insert(serial, Entry { question_id: question.id, row, answer });

        if let Some(&earlier) = self.serials.get(&question.id) {
            self.remove(earlier);
        }

        self.serials.insert(question.id, serial);
        Ok(())
    }

    pub(crate) fn remove(&mut self, serial: Serial) {
        let Some(Entry { question_id, row, answer }) = self.entries.remove(&serial) else { return };
        self.serials.remove(&question_id);
        self.entry_bytes -= bytes_of(&answer);
        if let Some(moved) = self.index.swap_remove(row).and_then(|label| self.entries.get_mut(&label.serial))
        {
            moved.row = row;
        }
    }

    pub(crate) fn remove_expired(&mut self, now_unix_ms: i64) {
        let expired = self.entries.iter().filter(|(_, entry)| entry.answer.expires_unix_ms <= now_unix_ms);
        for serial in expired.map(|(serial, _)| *serial).collect::<Vec<_>>() {
            self.remove(serial);
        }
    }

    pub(crate) fn oldest(&self) -> Option<Serial> {
        self.entries.keys().next().copied()
    }

    pub(crate) fn newest(&self) -> Option<Serial> {
        self.entries.keys().next_back().copied()
    }

    /// Returns the answers, the oldest first.
    pub(crate) fn answers(&self) -> impl ExactSizeIterator<Item = &CachedAnswer> {
        self.entries.values().map(|entry| &entry.answer)
    }

    /// Estimates the memory of the scope.
    pub(crate) const fn bytes(&self) -> usize {
        self.index.bytes() + self.entry_bytes
    }
}
