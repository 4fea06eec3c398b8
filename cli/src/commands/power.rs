//! `helixflow power`: power budgets of regions and zones.

use std::fmt;
use std::process::ExitCode;
use std::str::FromStr;

use anyhow::ensure;
use helixflow_model::PowerScope;
use helixflow_proto::shown::ShownPower;
use helixflow_proto::v1::StatusResponse;
use serde::{Deserialize, Serialize};

use crate::context::endpoint::Target;
use crate::output::terminal;

/// Subcommands of `power`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Show budgets, draw and energy per token
    #[command(visible_alias = "ls")]
    List {
        /// Print JSON; its keys are stable
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Limit the draw of all GPUs of a region or a zone
    Set {
        /// REGION or REGION/ZONE
        scope: PowerScope,
        /// The budget, such as 12kW or 12000
        watts: Watts,
        #[command(flatten)]
        target: Target,
    },
    /// Remove a budget
    #[command(visible_alias = "rm")]
    Remove {
        /// REGION or REGION/ZONE
        scope: PowerScope,
        #[command(flatten)]
        target: Target,
    },
}

/// A budget as people write it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Watts(pub(crate) u32);

impl FromStr for Watts {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let units = [("kW", 1e3), ("kw", 1e3), ("KW", 1e3), ("MW", 1e6), ("W", 1.0), ("w", 1.0), ("", 1.0)];
        let watts = units.into_iter().find_map(|(unit, factor)| {
            let number = text.trim().strip_suffix(unit)?.trim().replace('_', "");
            // "12.000" may mean twelve thousand.
            number
                .parse::<f64>()
                .ok()
                .filter(|_| factor > 1.0 || !number.contains('.'))
                .map(|number| number * factor)
        });
        let watts = watts.filter(|watts| (1.0..=1e9).contains(watts));
        watts.map(|watts| Self(watts.round() as u32)).ok_or("use 1 W to 1000 MW, such as 12000 or 12.5kW")
    }
}

impl TryFrom<String> for Watts {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl fmt::Display for Watts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} W", self.0)
    }
}

pub(crate) fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::List { json, target } => list(json, &target)?,
        Command::Set { scope, watts, target } => change(&scope.to_string(), watts.0, &target)?,
        Command::Remove { scope, target } => change(&scope.to_string(), 0, &target)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Describes a changed budget; one of 0 watts is removed.
pub(crate) fn describe(scope: &str, watts: u32) -> String {
    let value = if watts == 0 { "removed".to_owned() } else { Watts(watts).to_string() };
    format!("power budget of {scope}: {value}")
}

/// Refuses a scope without a node and without a budget, because it is probably mistyped.
pub(crate) fn check_scope(status: &StatusResponse, scope: &str) -> anyhow::Result<()> {
    let mut nodes = status.nodes.iter();
    let has_node =
        nodes.any(|node| node.region == scope || format!("{}/{}", node.region, node.zone()) == scope);
    ensure!(
        has_node || has_budget(status, scope),
        "{scope} has no node: give REGION or REGION/ZONE, as `helixflow status` shows them"
    );

    Ok(())
}

fn has_budget(status: &StatusResponse, scope: &str) -> bool {
    status.power.iter().any(|power| power.scope == scope && power.budget_watts.is_some() && !power.is_node)
}

fn change(scope: &str, watts: u32, target: &Target) -> anyhow::Result<()> {
    let connection = target.open()?;
    let status = connection.wait(connection.client.confirmed_status())?;
    ensure!(
        has_budget(&status, scope) || watts > 0,
        "{scope} has no power budget: `helixflow power list` shows the budgets"
    );

    check_scope(&status, scope)?;
    connection.wait(connection.client.set_power_budgets([(scope.to_owned(), watts)].into()))?;
    terminal::line(describe(scope, watts))?;
    Ok(())
}

fn list(as_json: bool, target: &Target) -> anyhow::Result<()> {
    let connection = target.open()?;
    let scopes: Vec<ShownPower> =
        connection.wait(connection.client.status())?.power.into_iter().map(Into::into).collect();
    let mut table = terminal::table(&["scope", "nodes", "budget", "draw", "reserved", "floor", "J/token"]);
    for power in &scopes {
        let under_budget =
            |watts: u32| power.budget_watts.map_or_else(|| "-".to_owned(), |_| Watts(watts).to_string());
        table.add_row([
            power.scope.clone(),
            power.nodes.to_string(),
            under_budget(power.budget_watts.unwrap_or(0)),
            Watts(power.draw_watts).to_string(),
            under_budget(power.reserved_watts),
            under_budget(power.floor_watts),
            power.joules_per_token.map_or_else(|| "-".to_owned(), |joules| format!("{joules:.2}")),
        ]);
    }

    terminal::line(if as_json { serde_json::to_string_pretty(&scopes)? } else { table.trim_fmt() })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::Watts;

    #[test]
    fn budgets_are_read_with_and_without_a_unit() {
        for text in ["12500", "12_500", "12500 W", "12.5kW", " 12.5 kw ", "0.0125MW"] {
            assert_eq!(text.parse(), Ok(Watts(12_500)), "{text}");
        }
        for text in ["", "0", "-5", "12.500", "12,5kW", "5mW", "NaN", "inf", "70%", "2000MW"] {
            assert!(text.parse::<Watts>().is_err(), "{text}");
        }
    }
}
