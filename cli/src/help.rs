//! The top-level help, which lists the commands by task. clap has only one heading for all subcommands.

use std::fmt::Write;

use clap::Command;

/// The headings, each with its commands in the order in which a new user needs them.
pub(crate) const GROUPS: [(&str, &[&str]); 7] = [
    ("Set up a cluster", &["up", "init", "join", "token", "check", "install", "uninstall"]),
    ("Serve models", &["model", "apply", "export", "recipe", "weights"]),
    ("Use a model", &["chat", "generate", "connect", "batch"]),
    (
        "Watch and troubleshoot",
        &["status", "top", "console", "logs", "events", "notifications", "plan", "explain", "support-bundle"],
    ),
    ("Manage tenants and access", &["key", "tenant", "usage", "audit", "certificate", "compliance"]),
    ("Operate the fleet", &["node", "coordinator", "region", "cluster", "power", "database"]),
    ("Tools", &["bench", "chaos", "completion"]),
];

/// Returns the command with a help that has the headings of [`GROUPS`].
pub(crate) fn with_groups(command: Command) -> Command {
    let styles = command.get_styles();
    let header = styles.get_header();
    let literal = styles.get_literal();
    let width = command.get_subcommands().map(|child| child.get_name().len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for child in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let name = child.get_name();
            let about = child.get_about().cloned().unwrap_or_default();
            let _ = writeln!(template, "  {literal}{name:width$}{literal:#}  {about}");
        }
    }

    let _ = write!(template, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    #[test]
    fn each_command_is_in_one_group_and_fits_a_narrow_terminal() {
        let help = with_groups(Cli::command()).render_help().to_string();
        assert!(help.starts_with("HelixFlow serves"), "{help}");

        for command in Cli::command().get_subcommands() {
            let start = format!("  {} ", command.get_name());
            let lines: Vec<_> = help
                .lines()
                .take_while(|line| *line != "Options:")
                .filter(|line| line.starts_with(&start))
                .collect();
            assert!(matches!(lines[..], [line] if line.len() <= 80), "{start}: {lines:?}");
        }
    }
}
