//! A cluster: one write and the reads of its value, summarized by the two times that bound it.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};

use crate::{Operation, RegisterAction};

/// A time wide enough for values before and after all recorded times.
pub(crate) type Time = i128;

/// The time of the initial value, which no operation wrote.
const INITIAL: Time = -1;
/// The response time of an operation with an unknown result.
const UNKNOWN: Time = Time::MAX;

/// The operations on one value of one key.
#[derive(Debug)]
pub(crate) struct Cluster<'a, V> {
    /// The value; `None` for the initial value.
    value: Option<&'a V>,
    /// The first response of the write and its reads: the value was written by then.
    pub(crate) first_returned: Time,
    /// The last invocation of the write and its reads: the value was current after that.
    pub(crate) last_invoked: Time,
}

impl<V> Cluster<'_, V> {
    /// Whether an operation on this value returned before one on the other value was invoked.
    pub(crate) fn precedes(&self, other: &Self) -> bool {
        self.first_returned < other.last_invoked
    }

    /// Whether the value must have been current from its first response to its last invocation (a "forward zone"), so
    /// that no other write can take effect in between.
    pub(crate) fn has_forward_zone(&self) -> bool {
        self.precedes(self)
    }
}

impl<V: Debug> fmt::Display for Cluster<'_, V> {
    /// The value and when it was current.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} was current ", self.value)?;
        match u64::try_from(self.first_returned) {
            Ok(at) => write!(f, "when an operation returned at {at}")?,
            Err(_) => write!(f, "from the start")?,
        }

        match u64::try_from(self.last_invoked) {
            Ok(at) => write!(f, " and when an operation was invoked at {at}"),
            Err(_) => Ok(()),
        }
    }
}

/// Groups the operations of one key into clusters. An error says what is wrong with an operation.
pub(crate) fn clusters<'a, K, V: Ord + Debug>(
    operations: &[&'a Operation<K, V>],
) -> Result<Vec<Cluster<'a, V>>, String> {
    let initial = Cluster { value: None, first_returned: INITIAL, last_invoked: INITIAL };
    let mut found = BTreeMap::from([(None, (INITIAL, initial))]);
    for operation in operations {
        let RegisterAction::Write(value) = &operation.action else { continue };

        let invoked = Time::from(operation.invoked);
        let returned = operation.returned.map_or(UNKNOWN, Time::from);
        let cluster = Cluster { value: Some(value), first_returned: returned, last_invoked: invoked };
        if found.insert(Some(value), (invoked, cluster)).is_some() {
            return Err(format!(
                "{value:?} is written twice, so its reads cannot be attributed: write distinct values"
            ));
        }
    }

    for operation in operations {
        let RegisterAction::Read(value) = &operation.action else {
            continue;
        };
        let Some(returned) = operation.returned else {
            continue;
        };

        let read = || format!("the read that ended at {returned} returned {value:?}");
        let (write_invoked, cluster) =
            found.get_mut(&value.as_ref()).ok_or_else(|| format!("{}, which was never written", read()))?;
        if Time::from(returned) < *write_invoked {
            return Err(format!("{}, whose write was invoked only later", read()));
        }

        cluster.first_returned = cluster.first_returned.min(returned.into());
        cluster.last_invoked = cluster.last_invoked.max(operation.invoked.into());
    }

    Ok(found.into_values().map(|(_, cluster)| cluster).collect())
}
