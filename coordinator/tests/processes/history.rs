//! The clients' operation history and its checks: the history is linearizable, and no write is applied twice.

use std::collections::BTreeMap;

use helixflow_linearizability::{Operation, RegisterAction, check};
use helixflow_proto::v1::Tenant;

/// One operation with the revision of its answer.
#[derive(Clone, Debug)]
pub(crate) struct RecordedOperation {
    pub(crate) operation: Operation<String, String>,
    /// `None` for a write of unknown outcome, and for a read that found nothing.
    pub(crate) revision: Option<u64>,
}

impl RecordedOperation {
    pub(crate) fn read(key: &str, found: Option<Tenant>, invoked: u64, returned: u64) -> Self {
        let revision = found.as_ref().map(|tenant| tenant.revision);
        let action = RegisterAction::Read(found.map(|tenant| tenant.display_name));
        Self {
            operation: Operation { key: key.to_owned(), action, invoked, returned: Some(returned) },
            revision,
        }
    }

    pub(crate) fn is_unknown_write(&self) -> bool {
        self.operation.returned.is_none()
    }

    pub(crate) fn is_acknowledged_write(&self) -> bool {
        matches!(self.operation.action, RegisterAction::Write(_)) && self.operation.returned.is_some()
    }
}

/// Returns what is wrong with a history, if anything.
pub(crate) fn violation(history: &[RecordedOperation]) -> Option<String> {
    let operations: Vec<_> = history.iter().map(|recorded| recorded.operation.clone()).collect();
    check(&operations).err().map(|violation| violation.to_string()).or_else(|| applied_twice(history))
}

/// Finds a value with two revisions. Each put has its own revision, so the value was put twice.
fn applied_twice(history: &[RecordedOperation]) -> Option<String> {
    let mut revisions = BTreeMap::new();
    for RecordedOperation { operation, revision } in history {
        let (RegisterAction::Write(value) | RegisterAction::Read(Some(value))) = &operation.action else {
            continue;
        };
        let Some(revision) = *revision else { continue };

        let first = *revisions.entry((&operation.key, value)).or_insert(revision);
        if first != revision {
            let key = &operation.key;
            return Some(format!("{value:?} was put to {key:?} twice, at revisions {first} and {revision}"));
        }
    }

    None
}

#[test]
fn a_value_with_two_revisions_was_applied_twice() {
    let found = |revision| Some(Tenant { display_name: "v".to_owned(), revision });
    let write = Operation {
        key: "k".to_owned(),
        action: RegisterAction::Write("v".to_owned()),
        invoked: 0,
        returned: None,
    };

    let write = RecordedOperation { operation: write, revision: None };
    let history = |second| {
        [
            write.clone(),
            RecordedOperation::read("k", found(7), 1, 2),
            RecordedOperation::read("k", found(second), 3, 4),
        ]
    };
    assert_eq!(violation(&history(7)), None);

    let twice = violation(&history(8)).expect("a violation");
    assert!(twice.contains("revisions 7 and 8"), "{twice}");
}

#[test]
fn a_lost_write_is_a_violation() {
    let write = Operation {
        key: "k".to_owned(),
        action: RegisterAction::Write("v".to_owned()),
        invoked: 0,
        returned: Some(1),
    };
    let history =
        [RecordedOperation { operation: write, revision: Some(3) }, RecordedOperation::read("k", None, 2, 3)];
    assert!(violation(&history).is_some());
}
