//! The page pool of the KV cache: reservation, reference counts and LRU eviction.
//!
//! A page is *free* (empty), *in use* by one or more page tables, or *idle* (not in use, but still in the prefix cache).
//! Free pages are allocated first, then the least recently used idle ones.

use std::collections::BTreeMap;

use helixflow_base::TokenId;

use super::prefix::{CacheSalt, Entry, Key, Parent, PrefixIndex};
use crate::compute::{PAGE_POSITIONS, PageId};

#[derive(Debug, Default)]
struct Page {
    references: u32,
    /// Set while the page is in the prefix cache.
    key: Option<Key>,
    /// The tick at which the page became idle.
    idle_since: u64,
}

/// The pages of one sequence and its reservation of more. Must be returned with [`PagePool::release`].
#[derive(Debug)]
#[must_use = "pages leak unless the table is released"]
pub struct PageTable {
    pages: Vec<PageId>,
    /// Number of pages reserved but not yet allocated.
    reserved: usize,
    /// Number of leading `pages` in the prefix cache.
    cached_pages: usize,
    /// The node of the last cached page.
    tail: Parent,
}

impl PageTable {
    /// Returns the pages in order: position `p` is in page `p / PAGE_POSITIONS`.
    pub fn pages(&self) -> &[PageId] {
        &self.pages
    }

    /// Returns the number of leading pages in the prefix cache. They are full.
    pub fn cached_pages(&self) -> usize {
        self.cached_pages
    }
}

/// A fixed number of pages with reference counts.
#[derive(Debug)]
pub struct PagePool {
    pages: Vec<Page>,
    free: Vec<PageId>,
    /// Pages that are only in the prefix cache, the least recently used first.
    idle: BTreeMap<u64, PageId>,
    prefixes: PrefixIndex,
    reserved: usize,
    tick: u64,
}

impl PagePool {
    /// Creates a pool of `pages` free pages.
    pub fn new(pages: usize) -> Self {
        let ids = 0..u32::try_from(pages).unwrap_or(u32::MAX);
        Self {
            pages: ids.clone().map(|_| Page::default()).collect(),
            free: ids.rev().map(PageId).collect(),
            idle: BTreeMap::new(),
            prefixes: PrefixIndex::default(),
            reserved: 0,
            tick: 0,
        }
    }

    /// Returns the total number of pages.
    pub fn total(&self) -> usize {
        self.pages.len()
    }

    /// Returns the number of pages that are neither in use nor reserved.
    pub fn available(&self) -> usize {
        (self.free.len() + self.idle.len()).saturating_sub(self.reserved)
    }

    /// Creates the page table of a sequence that starts with `tokens` and writes at most `positions` positions.
    ///
    /// The table starts with the cached pages of the longest prefix of `tokens` without the last token, whose logits are
    /// needed. The other pages are reserved. `None` if there are not enough available pages.
    pub fn open(&mut self, salt: CacheSalt, tokens: &[TokenId], positions: usize) -> Option<PageTable> {
        let cached = self.cached_prefix(salt, tokens);
        let idle_pages = cached.iter().filter(|entry| self.references(entry.page) == 0).count();
        let new_pages = positions.div_ceil(PAGE_POSITIONS).saturating_sub(cached.len());
        if new_pages + idle_pages > self.available() {
            return None;
        }

        for entry in &cached {
            self.retain(entry.page);
        }

        self.reserved += new_pages;
        Some(PageTable {
            reserved: new_pages,
            cached_pages: cached.len(),
            tail: cached.last().map_or(Parent::Root(salt), |entry| Parent::Node(entry.node)),
            pages: cached.into_iter().map(|entry| entry.page).collect(),
        })
    }

    fn cached_prefix(&self, salt: CacheSalt, tokens: &[TokenId]) -> Vec<Entry> {
        let reusable = tokens.len().saturating_sub(1) / PAGE_POSITIONS;
        let mut parent = Parent::Root(salt);
        let mut cached = Vec::new();
        for page in tokens.chunks_exact(PAGE_POSITIONS).take(reusable) {
            let Some(entry) = self.prefixes.child(parent, page) else { break };
            parent = Parent::Node(entry.node);
            cached.push(entry);
        }

        cached
    }

    /// Reserves further pages until the table can cover `positions`. Returns false if too few are available.
    pub fn reserve(&mut self, table: &mut PageTable, positions: usize) -> bool {
        let missing = positions.div_ceil(PAGE_POSITIONS).saturating_sub(table.pages.len() + table.reserved);
        if missing > self.available() {
            return false;
        }

        table.reserved += missing;
        self.reserved += missing;
        true
    }

    /// Allocates reserved pages until the table covers `positions`. Returns false if the reservation is too small.
    pub fn grow(&mut self, table: &mut PageTable, positions: usize) -> bool {
        while table.pages.len() * PAGE_POSITIONS < positions {
            if table.reserved == 0 {
                return false;
            }
            let Some(page) = self.allocate_page() else { return false };

            table.reserved -= 1;
            self.reserved -= 1;
            table.pages.push(page);
        }

        true
    }

    fn allocate_page(&mut self) -> Option<PageId> {
        let page = match self.free.pop() {
            Some(page) => page,
            None => self.idle.pop_first()?.1,
        };
        let state = &mut self.pages[page.0 as usize];
        if let Some(key) = state.key.take() {
            self.prefixes.remove(&key);
        }

        state.references = 1;
        Some(page)
    }

    /// Adds the table's next page, which must be computed and full of `tokens`, to the prefix cache.
    ///
    /// If another sequence has already cached an equal page, the table uses that one and releases its own. Their bits are
    /// equal, because a row's result depends only on its sequence.
    pub fn cache_page(&mut self, table: &mut PageTable, tokens: &[TokenId]) {
        let Some(&own) = table.pages.get(table.cached_pages) else { return };
        let entry = match self.prefixes.child(table.tail, tokens) {
            Some(cached) => {
                self.retain(cached.page);
                table.pages[table.cached_pages] = cached.page;
                self.release_page(own);
                cached
            }
            None => {
                let (entry, key) = self.prefixes.insert(table.tail, tokens, own);
                self.pages[own.0 as usize].key = Some(key);
                entry
            }
        };
        table.tail = Parent::Node(entry.node);
        table.cached_pages += 1;
    }

    /// Releases a table's pages and reservation.
    pub fn release(&mut self, table: PageTable) {
        self.reserved -= table.reserved;
        // In reverse order, so that a page never becomes idle before its successors: eviction then removes the ends of
        // prefixes first and leaves no page without its parent.
        for page in table.pages.into_iter().rev() {
            self.release_page(page);
        }
    }

    fn references(&self, page: PageId) -> u32 {
        self.pages[page.0 as usize].references
    }

    fn retain(&mut self, page: PageId) {
        let state = &mut self.pages[page.0 as usize];
        if state.references == 0 {
            self.idle.remove(&state.idle_since);
        }
        state.references += 1;
    }

    fn release_page(&mut self, page: PageId) {
        let state = &mut self.pages[page.0 as usize];
        state.references -= 1;
        if state.references > 0 {
            return;
        }

        if state.key.is_some() {
            self.tick += 1;
            state.idle_since = self.tick;
            self.idle.insert(self.tick, page);
        } else {
            self.free.push(page);
        }
    }
}

#[cfg(test)]
mod tests;
