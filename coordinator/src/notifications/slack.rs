//! The text for Slack's incoming webhooks, which Mattermost, Rocket.Chat and Discord accept too.

use std::cmp::Reverse;
use std::time::Duration;

use helixflow_env::secrets::mask_text;
use helixflow_model::{ClusterId, CoordinatorId, UnixMillis, in_words};
use helixflow_policy::problems::ClusterProblem;
use helixflow_policy::state::Incident;
use jiff::Timestamp;
use serde_json::{Value, json};

/// Problems are described in full up to this length of the message, and then only named up to the second. Discord refuses more than
/// 2,000 characters.
const MAX_DETAILED_BYTES: usize = 1500;
const MAX_NAMED_BYTES: usize = 1900;
/// The longest cause, with its escapes.
const MAX_CAUSE_BYTES: usize = 700;
/// Shows nothing, but keeps a chat from reading two characters as one piece of markup.
const ZERO_WIDTH_SPACE: char = '\u{200b}';

/// Returns one message about all these incidents. The webhook has been told of the revisions up to `told`.
pub(super) fn message(cluster: &ClusterId, mut incidents: Vec<&Incident>, told: u64) -> Value {
    // A problem that has ended and begun again must not end the message with "resolved".
    let open: Vec<&Incident> = incidents.iter().copied().filter(|incident| incident.end.is_none()).collect();
    incidents.retain(|incident| {
        incident.end.is_none() || !open.iter().any(|later| later.problem.is_same(&incident.problem))
    });
    incidents.sort_by_key(|incident| (incident.end.is_some(), Reverse(incident.problem.severity)));

    let mut text = format!("HelixFlow cluster {cluster}");
    let mut omitted = 0;

    for incident in incidents {
        let title = title(incident);
        let details = details(incident, told);

        if text.len() + title.len() + details.len() <= MAX_DETAILED_BYTES {
            text.extend(["\n\n", &title, &details]);
        } else if text.len() + title.len() <= MAX_NAMED_BYTES {
            text.extend(["\n", &title]);
        } else {
            omitted += 1;
        }
    }

    if omitted > 0 {
        text = format!("{text}\nand {omitted} more: see `helixflow status` and `helixflow events`");
    }

    payload(&text)
}

pub(super) fn test_message(cluster: &ClusterId, coordinator: CoordinatorId) -> Value {
    payload(&format!(
        "HelixFlow cluster {cluster}\n\nThis is a test message from {coordinator}. Nothing is wrong."
    ))
}

fn payload(text: &str) -> Value {
    json!({ "text": text, "mrkdwn": false, "unfurl_links": false, "unfurl_media": false })
}

fn title(incident: &Incident) -> String {
    let ClusterProblem { name, severity, since, count, .. } = &incident.problem;
    let subject = as_text(&incident.problem.subject);

    let Some(end) = incident.end else {
        return format!(
            "{}: {name} for {subject}, since {}",
            severity.to_string().to_uppercase(),
            time(*since)
        );
    };

    let duration = in_words(Duration::from_millis(end.time.0.saturating_sub(since.0)));
    let times = if *count > 1 { format!(", {count} times in all") } else { String::new() };
    format!("RESOLVED: {name} for {subject}, after {duration}{times}")
}

fn details(incident: &Incident, told: u64) -> String {
    let problem = &incident.problem;
    let mut cause = as_text(&problem.cause);
    cause.truncate(cause.floor_char_boundary(MAX_CAUSE_BYTES));

    match incident.end {
        None => format!("\n{cause}\nNext step: {}", as_text(&problem.next_step)),
        // The webhook was away for the whole problem.
        Some(_) if incident.announced > told => format!("\nAt {}, {cause}", time(problem.since)),
        Some(_) => String::new(),
    }
}

fn time(time: UnixMillis) -> String {
    let time = Timestamp::from_millisecond(time.0.cast_signed()).unwrap_or_default();
    time.strftime("%Y-%m-%d %H:%M UTC").to_string()
}

/// Returns a name or an error as one line without secrets, in which a chat finds no mention, link or image.
fn as_text(untrusted: &str) -> String {
    let mut text = String::new();
    for character in mask_text(untrusted).chars() {
        match character {
            '&' => text.push_str("&amp;"),
            '<' => text.push_str("&lt;"),
            '>' => text.push_str("&gt;"),
            '@' | ']' => text.extend([character, ZERO_WIDTH_SPACE]),
            _ if character.is_control() => text.push(' '),
            _ => text.push(character),
        }
    }

    text
}
