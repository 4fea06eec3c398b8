//! The lines in which `status` and `top` show a cluster's problems.

use helixflow_proto::shown::{ShownProblem, ShownStatus};
use jiff::Timestamp;

/// One problem, or a shortfall or a wait that is none.
pub(crate) struct Notice {
    /// Whether the notice belongs at the top of a screen.
    pub(crate) is_urgent: bool,
    /// The problem's cause, after a label such as `critical`.
    pub(crate) headline: String,
    /// The problem's name, its beginning and the next step.
    pub(crate) details: Option<String>,
}

/// Returns the problems, the most severe first, then the shortfalls that no problem names, and then the work that waits.
pub(crate) fn notices(status: &ShownStatus) -> Vec<Notice> {
    let problems = status.problems.as_deref().unwrap_or_default();
    let mut notices: Vec<Notice> = problems.iter().map(notice).collect();

    for shortfall in &status.shortfalls {
        if !problems.iter().any(|problem| problem.cause.contains(shortfall)) {
            notices.push(Notice {
                is_urgent: true,
                headline: format!("not placed: {shortfall}"),
                details: None,
            });
        }
    }

    for wait in &status.waits {
        notices.push(Notice { is_urgent: false, headline: wait.message.clone(), details: None });
    }

    notices
}

fn notice(problem: &ShownProblem) -> Notice {
    let ShownProblem { name, severity, cause, next_step, .. } = problem;
    let since = Timestamp::from_millisecond(problem.since_unix_ms.cast_signed()).unwrap_or_default();
    let since = since.strftime("%Y-%m-%d %H:%M UTC");

    Notice {
        is_urgent: *severity == "critical",
        headline: format!("{severity}: {cause}"),
        details: Some(format!("{name} since {since}. Next step: {next_step}")),
    }
}
