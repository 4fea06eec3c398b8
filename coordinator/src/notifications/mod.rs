//! Tells webhooks when problems begin and end, and pings a monitor while the cluster is healthy.
//!
//! For example, a model has been down for a minute. The leader enters that into its log of problems, and replicates the log. The task of
//! each webhook waits for that write, sends one message with everything that its webhook has not been told, and records the revision
//! in the log. If the webhook hangs, only its own task waits, and tries again with whatever is news by then.
//!
//! ```text
//! config     the table `notifications`         slack          the text for chats
//! keeper     keeps the two logs                alertmanager   the alerts for Alertmanager
//! outbox     a log, and a task per webhook     receivers      sends one request
//! ```

mod alertmanager;
mod config;
mod keeper;
mod outbox;
mod receivers;
mod slack;
#[cfg(test)]
mod tests;

pub use self::config::NotificationsConfig;
pub(crate) use self::keeper::LogKeeper;
pub(crate) use self::receivers::Receivers;
pub use self::receivers::WebhookTransport;
