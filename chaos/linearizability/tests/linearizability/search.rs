//! An exhaustive search through all orders, as the reference for short histories.

use helixflow_linearizability::{Operation, RegisterAction};

/// Whether some order of the operations of one key is valid for a register.
pub(crate) fn is_linearizable(history: &[Operation<u8, u64>]) -> bool {
    let is_relevant = |operation: &&Operation<u8, u64>| {
        operation.returned.is_some() || matches!(operation.action, RegisterAction::Write(_))
    };
    search(None, &history.iter().filter(is_relevant).collect::<Vec<_>>())
}

fn search(state: Option<u64>, remaining: &[&Operation<u8, u64>]) -> bool {
    if remaining.iter().all(|operation| operation.returned.is_none()) {
        return true;
    }

    (0..remaining.len()).any(|next| {
        let operation = remaining[next];
        let must_wait = remaining.iter().any(|other| other.returned.is_some_and(|at| at < operation.invoked));
        let after = match &operation.action {
            RegisterAction::Write(value) => Some(*value),
            RegisterAction::Read(value) if *value == state => state,
            RegisterAction::Read(_) => return false,
        };

        let mut remaining = remaining.to_vec();
        remaining.remove(next);
        !must_wait && search(after, &remaining)
    })
}
