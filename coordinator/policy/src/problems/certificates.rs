//! Certificates that expire soon or have expired. The limits are those of the Prometheus alerts.

use std::fmt;
use std::time::Duration;

use helixflow_model::{CertificateValidity, UnixMillis, in_words};

use super::{ClusterProblem, ProblemInputs, ProblemKind, ProblemSeverity};

const DAY_S: i64 = 86_400;
/// A warning needs less than this time, and less than a quarter of the life. Certificates live for hours or for years, and are renewed
/// when a third is left.
const WARNING_S: i64 = 30 * DAY_S;
/// The same for a CA, whose successor has to reach every client.
const AUTHORITY_WARNING_S: i64 = 90 * DAY_S;
/// A critical problem needs less than this time, and less than a tenth of the life.
const CRITICAL_S: i64 = 7 * DAY_S;

const AUTHORITY: &str = "authority";

pub(super) fn problems(inputs: &ProblemInputs<'_>) -> Vec<ClusterProblem> {
    let mut problems: Vec<ClusterProblem> = Vec::new();

    for (id, health) in inputs.healths() {
        for (kind, validity) in &health.certificates {
            let problem = certificate_problem(id, kind, *validity, inputs.wall_clock);

            // All coordinators have the same CA.
            let problem = problem.filter(|problem| !problems.iter().any(|known| known.is_same(problem)));
            problems.extend(problem);
        }
    }

    for report in inputs.fresh_reports() {
        let Some(validity) = report.certificate else { continue };
        let problem = certificate_problem(report.node, "own", validity, inputs.wall_clock);
        problems.extend(problem.map(|problem| ClusterProblem { node: Some(report.node), ..problem }));
    }

    problems
}

/// Judges one certificate of a process. Its kind is `own`, `authority` or `public`.
pub fn certificate_problem(
    holder: impl fmt::Display,
    kind: &str,
    validity: CertificateValidity,
    now: UnixMillis,
) -> Option<ClusterProblem> {
    let life_s = validity.until_unix_s.saturating_sub(validity.from_unix_s);
    let left_s = validity.until_unix_s.saturating_sub((now.0 / 1000).cast_signed());
    let warning_s = if kind == AUTHORITY { AUTHORITY_WARNING_S } else { WARNING_S };
    if left_s > 0 && left_s >= warning_s.min(life_s / 4) {
        return None;
    }

    let (subject, next_step) = match kind {
        AUTHORITY => (
            "CA certificate".to_owned(),
            "replace it with `helixflow certificate rotate`, or where it comes from",
        ),
        "public" => (
            format!("public certificate of {holder}"),
            "put a renewed one into the file that tls.public_certificate names",
        ),
        _ => (
            format!("certificate of {holder}"),
            "the log of its process says why it is not renewed; replace the file of an external one",
        ),
    };

    let time = in_words(Duration::from_secs(left_s.unsigned_abs()));
    let cause = match left_s {
        1.. => format!("the {subject} expires in {time}"),
        _ => format!("the {subject} has expired {time} ago, so connections that need it fail"),
    };

    let mut problem = ClusterProblem::new(ProblemKind::CertificateExpiring, subject, cause, next_step);
    if left_s <= 0 || left_s < CRITICAL_S.min(life_s / 10) {
        problem.severity = ProblemSeverity::Critical;
    }

    Some(problem)
}
