//! The candidate pool, sampled in constant time: the candidates of a priority tier are contiguous and sorted by region.

use std::ops::Range;

use helixflow_model::Region;

/// The number of random draws before all candidates are scanned. With a hundred candidates of which half are
/// eligible, one pick in 2³² scans.
const MAX_DRAWS: usize = 32;

/// The candidates of one tier, as indexes into their version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TierPool {
    /// Sorted by region; each range begins where the previous one ends.
    regions: Vec<(Region, Range<usize>)>,
}

impl TierPool {
    /// Takes contiguous ranges, sorted by region.
    pub(super) fn of(regions: Vec<(Region, Range<usize>)>) -> Self {
        Self { regions }
    }

    /// The candidates of one region, and all others.
    pub(super) fn split(&self, region: &Region) -> (Pool, Pool) {
        let begin = self.regions.first().map_or(0, |(_, range)| range.start);
        let end = self.regions.last().map_or(0, |(_, range)| range.end);
        let found = self.regions.binary_search_by(|(name, _)| name.cmp(region)).ok();
        let near = found.and_then(|at| self.regions.get(at)).map_or(end..end, |(_, range)| range.clone());
        let far = Pool { before: begin..near.start, after: near.end..end };
        (Pool { before: near, after: end..end }, far)
    }
}

/// A subset of the candidates: up to two ranges of indexes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pool {
    before: Range<usize>,
    after: Range<usize>,
}

impl Pool {
    fn len(&self) -> usize {
        self.before.len() + self.after.len()
    }

    fn indexes(&self) -> impl Iterator<Item = usize> + use<> {
        self.before.clone().chain(self.after.clone())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether a candidate belongs to it.
    pub(super) fn contains(&self, index: usize) -> bool {
        self.before.contains(&index) || self.after.contains(&index)
    }

    fn nth(&self, n: usize) -> usize {
        match n.checked_sub(self.before.len()) {
            None => self.before.start + n,
            Some(beyond) => self.after.start + beyond,
        }
    }

    /// Draws an eligible candidate, each with the same probability; `None` if none is eligible. After several
    /// ineligible draws, all candidates are scanned.
    pub(super) fn draw(&self, random: &mut Draws, is_eligible: impl Fn(usize) -> bool) -> Option<usize> {
        // Where a pool has one candidate, every pick asks in vain for a second.
        let drawn = (0..if self.len() > 1 { MAX_DRAWS } else { 0 }).map(|_| random.below(self.len()));
        let found = drawn.map_while(|n| n.map(|n| self.nth(n))).find(|index| is_eligible(*index));
        found.or_else(|| {
            let eligible = || self.indexes().filter(|index| is_eligible(*index));
            let n = random.below(eligible().count())?;
            eligible().nth(n)
        })
    }
}

/// A random sequence from one seed: SplitMix64 (Steele, Lea and Flood 2014). A pick stays a pure function of its
/// arguments, however many numbers it needs.
pub(super) struct Draws(u64);

impl Draws {
    pub(super) const fn from(random: u64) -> Self {
        Self(random)
    }

    const fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number below 100.
    pub(super) const fn percent(&mut self) -> u8 {
        (self.next() % 100) as u8
    }

    /// A number below `count`, uniform to within one part in 2⁶⁴ / count; `None` if `count` is 0.
    fn below(&mut self, count: usize) -> Option<usize> {
        let scaled = (u128::from(self.next()) * count as u128) >> 64;
        usize::try_from(scaled).ok().filter(|n| *n < count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region(name: &str) -> Region {
        Region::new(name).unwrap()
    }

    #[test]
    fn one_region_and_all_others_are_the_whole_tier() {
        let tier = TierPool::of(vec![(region("a"), 3..5), (region("b"), 5..6), (region("c"), 6..9)]);
        for (own, near) in [("a", 3..5), ("b", 5..6), ("c", 6..9), ("elsewhere", 0..0)] {
            let (own, others) = tier.split(&region(own));
            assert_eq!(own.indexes().collect::<Vec<_>>(), near.clone().collect::<Vec<_>>());
            let far: Vec<usize> = (3..9).filter(|index| !near.contains(index)).collect();
            assert_eq!(others.indexes().collect::<Vec<_>>(), far);
            assert_eq!((0..others.len()).map(|n| others.nth(n)).collect::<Vec<_>>(), far);
        }
    }

    #[test]
    fn the_only_eligible_one_of_ten_thousand_is_found() {
        let pool = Pool { before: 0..4000, after: 5000..11_000 };
        assert_eq!(pool.draw(&mut Draws::from(1), |index| index == 10_999), Some(10_999));
        assert_eq!(pool.draw(&mut Draws::from(1), |index| index == 4500), None);
    }

    #[test]
    fn eligible_candidates_are_drawn_equally_often() {
        let pool = Pool { before: 0..3, after: 7..10 };
        let mut draws = Draws::from(1);
        let mut counts = [0_u32; 10];
        for _ in 0..4000 {
            counts[pool.draw(&mut draws, |index| index % 2 == 0 || index == 9).unwrap()] += 1;
        }

        assert!(counts.iter().all(|count| *count == 0 || (900..1100).contains(count)), "{counts:?}");
    }
}
