//! The console's audit entries for sign-ins, own keys and denials, and the rate limit for a member's changes.

use helixflow_policy::change_rate::CHANGE_BURST;
use helixflow_policy::state::{ConsoleRole, Person};
use helixflow_proto::error::{Reason, quota_exceeded};
use helixflow_records::entry::MEMBER;
use serde_json::{Value, json};
use tonic::Status;

use super::routes::Visit;
use crate::records::ConsoleAction;

/// Describes an action of a person. A member's name is only in the details, which end with an erasure of the tenant.
pub(super) fn action_of(person: &Person, method: &'static str, mut details: Value) -> ConsoleAction {
    details["user"] = json!(person.name);

    let operator = match person.role {
        ConsoleRole::Admin => format!("user {}", person.name),
        ConsoleRole::Member => MEMBER.to_owned(),
    };
    ConsoleAction { method, operator, tenant: person.tenant.to_string(), details }
}

impl Visit {
    /// Counts a change towards the rate limit of a member.
    pub(super) fn admit(&self, person: &Person) -> Result<(), Status> {
        if person.role == ConsoleRole::Admin {
            return Ok(());
        }

        let admitted = self.console.change_rates.lock().admit(person, self.console.now());
        admitted.map_err(|wait| {
            let message = format!(
                "a member may make {CHANGE_BURST} changes an hour: try again in {} s, and use one key for many jobs",
                wait.as_secs() + 1
            );
            quota_exceeded(Reason::RateLimitExceeded, "changes in the console", message, Some(wait))
        })
    }

    /// Does some work between the two entries of its action.
    pub(super) async fn audited<T>(
        &self,
        action: ConsoleAction,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        self.console.auditor.record_console_action(action, &self.context, work).await
    }

    /// Records that a person may not do something, and returns the refusal.
    pub(super) fn deny(&self, person: &Person, method: &'static str, refusal: Status) -> Status {
        if self.admit(person).is_ok() {
            self.console.auditor.record_denial(action_of(person, method, json!({})), &self.context, &refusal);
        }

        refusal
    }

    /// Records the refusal of somebody who is not signed in, and returns it.
    pub(super) fn deny_stranger(&self, method: &'static str, details: Value, refusal: Status) -> Status {
        self.console.auditor.record_stranger(method, details, &self.context, &refusal);
        refusal
    }
}
