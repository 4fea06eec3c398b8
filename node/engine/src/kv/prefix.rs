//! The prefix cache: finds the page with given tokens after a given prefix.
//!
//! It is a trie: a full page is a child of the preceding page, under its token ids. Without hashes, there can be no
//! collision that mixes up the keys and values of two prompts.

use std::collections::BTreeMap;
use std::sync::Arc;

use helixflow_base::TokenId;

use crate::compute::PageId;

/// Separates tenants: a prefix is only found with the salt that it was stored with, so that no tenant can learn the
/// prompts of another from response times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CacheSalt(pub u128);

/// The parent of a page in the trie.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Parent {
    /// None: the page is the first of a sequence.
    Root(CacheSalt),
    /// The page of this node. Node numbers are never reused, so that a page that outlives its parent is not found under a
    /// later one.
    Node(u64),
}

/// A page in the trie.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) page: PageId,
    pub(super) node: u64,
}

/// The position of a page in the trie, used to remove it.
#[derive(Clone, Debug)]
pub(super) struct Key {
    parent: Parent,
    tokens: Arc<[TokenId]>,
}

/// The trie of all cached pages.
#[derive(Debug, Default)]
pub(super) struct PrefixIndex {
    children: BTreeMap<Parent, BTreeMap<Arc<[TokenId]>, Entry>>,
    nodes: u64,
}

impl PrefixIndex {
    /// Returns the page with `tokens` directly after `parent`.
    pub(super) fn child(&self, parent: Parent, tokens: &[TokenId]) -> Option<Entry> {
        self.children.get(&parent)?.get(tokens).copied()
    }

    /// Adds a page under `parent`, which must have no child with these tokens yet.
    pub(super) fn insert(&mut self, parent: Parent, tokens: &[TokenId], page: PageId) -> (Entry, Key) {
        let entry = Entry { page, node: self.nodes };
        self.nodes += 1;
        let tokens: Arc<[TokenId]> = tokens.into();
        self.children.entry(parent).or_default().insert(Arc::clone(&tokens), entry);
        (entry, Key { parent, tokens })
    }

    /// Removes a page.
    pub(super) fn remove(&mut self, key: &Key) {
        if let Some(siblings) = self.children.get_mut(&key.parent) {
            siblings.remove(&key.tokens);
            if siblings.is_empty() {
                self.children.remove(&key.parent);
            }
        }
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.children.values().map(BTreeMap::len).sum()
    }
}
