//! Renders a supervision tree as a table.

use std::time::Duration;

use comfy_table::Table;
use helixflow_model::in_words;
use helixflow_node::ActorReport;

use crate::output::terminal::table;

/// Renders the tree with one row per actor.
pub(super) fn render(root: &ActorReport) -> Table {
    let mut table = table(&["actor", "state", "mailbox", "restarts", "for", "activity"]);
    add_row(&mut table, "", root);
    add_children(&mut table, "", root);
    table
}

fn add_children(table: &mut Table, prefix: &str, parent: &ActorReport) {
    for (number, child) in parent.children.iter().enumerate() {
        let is_last = number + 1 == parent.children.len();
        let (branch_prefix, line) = if is_last { ("└─ ", "   ") } else { ("├─ ", "│  ") };
        add_row(table, &format!("{prefix}{branch_prefix}"), child);
        add_children(table, &format!("{prefix}{line}"), child);
    }
}

fn add_row(table: &mut Table, prefix: &str, actor: &ActorReport) {
    let ActorReport { kind, name, state, doing, doing_for_ms, mailbox, restarts, .. } = actor;
    let restarts =
        restarts.map(|budget| format!("{} of {} in {} s", budget.spent, budget.most, budget.window_seconds));
    table.add_row([
        format!("{prefix}{kind} {name}"),
        state.to_string(),
        mailbox.to_string(),
        restarts.unwrap_or_else(|| "–".to_owned()),
        in_words(Duration::from_millis(*doing_for_ms)),
        doing.clone(),
    ]);
}

#[cfg(test)]
mod tests {
    use helixflow_node::{ActorKind, ActorState, Restarts};

    use super::*;

    fn actor(kind: ActorKind, name: &str, children: Vec<ActorReport>) -> ActorReport {
        ActorReport {
            kind,
            name: name.to_owned(),
            state: ActorState::Running,
            doing: "works".to_owned(),
            doing_for_ms: 90_500,
            mailbox: 3,
            restarts: Some(Restarts { spent: 2, most: 10, window_seconds: 60 }),
            children,
        }
    }

    #[test]
    fn every_actor_has_a_row_below_its_supervisor() {
        let gpus = ["gpu-0", "gpu-1"].map(|name| actor(ActorKind::Gpu, name, Vec::new())).to_vec();
        let text = render(&actor(ActorKind::Supervisor, "", gpus)).to_string();
        let lines: Vec<&str> = text.lines().skip(2).map(str::trim).collect();
        assert_eq!(lines.len(), 3, "{text}");
        assert!(lines[0].starts_with("supervisor"), "{text}");
        assert!(lines[1].starts_with("├─ board gpu-0") && lines[2].starts_with("└─ board gpu-1"), "{text}");
        assert!(lines[1].contains("2 of 10 in 60 s") && lines[1].ends_with("90 s   works"), "{text}");
    }
}
