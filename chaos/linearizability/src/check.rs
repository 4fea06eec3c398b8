//! The algorithm: groups operations into clusters and searches for two clusters that must each precede the other.

use std::collections::BTreeMap;
use std::fmt::Debug;

use crate::cluster::{Cluster, clusters};
use crate::{LinearizabilityViolation, Operation};

/// Checks that one register per key could have produced the history. The order of the operations in the slice is
/// irrelevant.
///
/// The algorithm is that of Gibbons and Korach, "Testing shared memories", 1997, section 4. A write and the reads of
/// its value form a cluster, whose operations are adjacent in any linearization. Cluster A must precede cluster B if an
/// operation of A returned before one of B was invoked. The history is linearizable unless two clusters must each
/// precede the other: a longer cycle always contains such a pair. The first response and the last invocation of each
/// cluster are enough to find it.
///
/// # Errors
/// The first [`LinearizabilityViolation`] found, in the order of the keys.
pub fn check<K: Ord + Debug, V: Ord + Debug>(
    operations: &[Operation<K, V>],
) -> Result<(), LinearizabilityViolation> {
    let mut by_key: BTreeMap<&K, Vec<&Operation<K, V>>> = BTreeMap::new();
    for operation in operations {
        let invoked = operation.invoked;
        if let Some(returned) = operation.returned.filter(|returned| *returned < invoked) {
            let problem = format!(
                "an operation is invoked at {invoked} and returns earlier, at {returned}: fix the recording"
            );
            return Err(LinearizabilityViolation { key: format!("{:?}", operation.key), problem });
        }

        by_key.entry(&operation.key).or_default().push(operation);
    }

    for (key, operations) in by_key {
        let violation = |problem| LinearizabilityViolation { key: format!("{key:?}"), problem };
        let clusters = clusters(&operations).map_err(violation)?;
        if let Some((first, second)) = interleaved(&clusters) {
            return Err(violation(format!("{first}, yet {second}: each must precede the other")));
        }
    }

    Ok(())
}

/// Finds two clusters that must each precede the other. At least one of them has a forward zone.
fn interleaved<'c, 'a, V>(
    clusters: &'c [Cluster<'a, V>],
) -> Option<(&'c Cluster<'a, V>, &'c Cluster<'a, V>)> {
    let (mut forward, backward): (Vec<_>, Vec<_>) = clusters.iter().partition(|c| c.has_forward_zone());
    forward.sort_by_key(|span| span.first_returned);
    if let Some((one, next)) =
        forward.iter().zip(forward.iter().skip(1)).find(|(earlier, next)| next.precedes(earlier))
    {
        return Some((one, next));
    }

    // Forward zones do not overlap, so only the last one that precedes a backward zone can also follow it.
    backward.into_iter().find_map(|zone| {
        let preceding = forward.partition_point(|span| span.precedes(zone));
        let span = preceding.checked_sub(1).and_then(|last| forward.get(last))?;
        zone.precedes(span).then_some((*span, zone))
    })
}
