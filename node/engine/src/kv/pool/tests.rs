//! Model-based tests of the page pool: the content and owners of each page are right, and no page leaks.

use proptest::prelude::*;

use super::*;

const SALT: CacheSalt = CacheSalt(7);

/// Returns a prompt of full pages, each with one repeated token, and one more token.
fn prompt(pages: &[u32]) -> Vec<TokenId> {
    let mut tokens: Vec<_> =
        pages.iter().flat_map(|&token| std::iter::repeat_n(TokenId(token), PAGE_POSITIONS)).collect();
    tokens.push(TokenId(0));
    tokens
}

/// A running sequence with the expected content of its pages.
struct Sequence {
    table: PageTable,
    tokens: Vec<TokenId>,
}

/// A pool with the tokens written to each page: all tokens of the sequence up to and including that page.
struct TestPool {
    pool: PagePool,
    written: Vec<Vec<TokenId>>,
    live: Vec<Sequence>,
}

impl TestPool {
    fn new(pages: usize) -> Self {
        Self { pool: PagePool::new(pages), written: vec![Vec::new(); pages], live: Vec::new() }
    }

    fn open(&mut self, salt: CacheSalt, tokens: Vec<TokenId>) -> Option<usize> {
        let table = self.pool.open(salt, &tokens, tokens.len())?;
        self.live.push(Sequence { table, tokens });
        Some(self.live.last().map_or(0, |sequence| sequence.table.cached_pages()))
    }

    /// Computes the next page of a sequence.
    fn advance(&mut self, which: usize) {
        let Sequence { table, tokens } = &mut self.live[which];
        let page = table.pages().len();
        let end = tokens.len().min((page + 1) * PAGE_POSITIONS);
        if page * PAGE_POSITIONS >= end {
            return;
        }

        assert!(self.pool.grow(table, end), "a reserved page was not allocated");
        self.written[table.pages()[page].0 as usize] = tokens[..end].to_vec();
        if end == (page + 1) * PAGE_POSITIONS {
            self.pool.cache_page(table, &tokens[page * PAGE_POSITIONS..end]);
        }
    }

    fn finish(&mut self, which: usize) {
        let sequence = self.live.remove(which);
        self.pool.release(sequence.table);
    }

    fn check(&self) {
        let mut references = vec![0; self.pool.total()];
        for Sequence { table, tokens } in &self.live {
            for (index, page) in table.pages().iter().enumerate() {
                references[page.0 as usize] += 1;
                let end = tokens.len().min((index + 1) * PAGE_POSITIONS);
                assert_eq!(
                    self.written[page.0 as usize],
                    tokens[..end],
                    "a page has the tokens of another sequence"
                );
            }
        }

        let counted: Vec<u32> = self.pool.pages.iter().map(|page| page.references).collect();
        assert_eq!(counted, references);

        let in_use = references.iter().filter(|&&count| count > 0).count();
        assert_eq!(in_use + self.pool.free.len() + self.pool.idle.len(), self.pool.total());
        assert_eq!(self.pool.reserved, self.live.iter().map(|s| s.table.reserved).sum::<usize>());
        assert!(
            self.pool.free.len() + self.pool.idle.len() >= self.pool.reserved,
            "more pages are reserved than available"
        );
        assert_eq!(self.pool.prefixes.len(), self.pool.pages.iter().filter(|p| p.key.is_some()).count());
    }
}

#[test]
fn a_cached_prefix_is_shared_except_for_its_last_token() {
    let mut pool = TestPool::new(8);
    assert_eq!(pool.open(SALT, prompt(&[1, 2])), Some(0));

    (0..3).for_each(|_| pool.advance(0));
    assert_eq!(pool.open(SALT, prompt(&[1, 2, 3])), Some(2));

    let exactly_two_pages = prompt(&[1, 2])[..2 * PAGE_POSITIONS].to_vec();
    assert_eq!(pool.open(SALT, exactly_two_pages), Some(1), "the last token's logits must be computed");

    pool.check();
}

#[test]
fn prefixes_are_not_shared_across_salts() {
    let mut pool = TestPool::new(8);
    pool.open(SALT, prompt(&[1, 2]));
    (0..3).for_each(|_| pool.advance(0));
    assert_eq!(pool.open(CacheSalt(8), prompt(&[1, 2])), Some(0));
}

#[test]
fn a_prefix_stays_cached_until_its_memory_is_needed() {
    let mut pool = TestPool::new(3);
    pool.open(SALT, prompt(&[1, 2]));
    (0..3).for_each(|_| pool.advance(0));
    pool.finish(0);
    assert_eq!(pool.pool.available(), 3);
    assert_eq!(pool.open(SALT, prompt(&[1, 2])), Some(2));

    pool.finish(0);

    // Two pages are needed: one is free, and the end of the idle prefix is evicted before its start.
    pool.open(SALT, prompt(&[5]));
    (0..2).for_each(|_| pool.advance(0));
    pool.finish(0);
    assert_eq!(pool.open(SALT, prompt(&[1, 2])), Some(1));

    pool.check();
}

#[test]
fn equal_pages_are_stored_once() {
    let mut pool = TestPool::new(6);
    pool.open(SALT, prompt(&[1]));
    pool.open(SALT, prompt(&[1]));
    pool.advance(0);
    pool.advance(1);
    assert_eq!(pool.live[0].table.pages()[0], pool.live[1].table.pages()[0]);

    pool.check();
}

#[test]
fn a_sequence_that_needs_too_many_pages_is_refused_and_reserves_none() {
    let mut pool = TestPool::new(3);
    pool.open(SALT, prompt(&[1]));
    assert_eq!(pool.pool.available(), 1);
    assert_eq!(pool.open(SALT, prompt(&[2])), None);
    assert_eq!(pool.pool.available(), 1);

    let mut table = pool.pool.open(SALT, &prompt(&[]), 1).expect("one page is available");
    assert!(!pool.pool.grow(&mut table, PAGE_POSITIONS + 1), "more than was reserved");

    pool.pool.release(table);
}

#[derive(Clone, Debug)]
enum Operation {
    Open(Vec<u32>, u128),
    Advance(usize),
    Finish(usize),
}

fn operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        (prop::collection::vec(0..2_u32, 0..5), 0..2_u128)
            .prop_map(|(pages, salt)| Operation::Open(pages, salt)),
        any::<usize>().prop_map(Operation::Advance),
        any::<usize>().prop_map(Operation::Advance),
        any::<usize>().prop_map(Operation::Finish),
    ]
}

proptest! {
    #[test]
    fn no_page_is_lost_or_used_twice(
        pages in 1_usize..12,
        operations in prop::collection::vec(operation(), 1..120),
    ) {
        let mut pool = TestPool::new(pages);
        for operation in operations {
            let live = pool.live.len();
            match operation {
                Operation::Open(pages, salt) => drop(pool.open(CacheSalt(salt), prompt(&pages))),
                Operation::Advance(which) if live > 0 => pool.advance(which % live),
                Operation::Finish(which) if live > 0 => pool.finish(which % live),
                Operation::Advance(_) | Operation::Finish(_) => {}
            }

            pool.check();
        }

        while !pool.live.is_empty() {
            pool.finish(0);
        }

        pool.check();
        prop_assert_eq!(pool.pool.available(), pages);
    }
}
