//! The `helixflow` binary: the daemons, and the commands to use and operate a cluster.
//!
//! Exit codes: 0 success, 1 failure, 2 wrong usage, 3 the coordinator was removed from its cluster, 130 interrupted,
//! 141 standard output was closed.
#![expect(clippy::print_stderr, reason = "a command prints to its terminal")]

mod commands;
mod context;
mod daemon;
mod output;
#[cfg(test)]
#[cfg(all(
    feature = "cloud-storage",
    feature = "compliance",
    feature = "postgres",
    feature = "qdrant",
    feature = "redis",
    feature = "sentry",
    feature = "simulation"
))]
mod reference;

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use helixflow_coordinator::CoordinatorError;
use helixflow_node::device::DriverProgram;

use commands::{
    bench, certificate, chaos, chat, check, cluster, completion, compliance, coordinator, database,
    deployment, events, explain, generate, init, install, join, key, logs, model, node, plan, records,
    region, status, tenant, token, top, up,
};
use daemon::telemetry;
use output::exit_code::{OUTPUT_CLOSED, REMOVED};
use output::terminal::OutputClosed;

const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("HELIXFLOW_COMMIT"), ")");

/// Turns a fleet of GPU machines into one inference service
#[derive(Debug, Parser)]
#[command(
    name = "helixflow",
    version = VERSION,
    about,
    max_term_width = 110,
    after_help = "Start with `helixflow up`: it runs a local cluster and shows what to try next.\n\n\
                  Commands use the first of these settings to find the coordinators, or else the local cluster:\n  \
                  --endpoint HOST:PORT, or --data-dir DIR of a local cluster\n  \
                  HELIXFLOW_ENDPOINT=HOST:PORT in the environment, or HELIXFLOW_DATA_DIR=DIR\n  \
                  endpoint = \"HOST:PORT\" in ~/.config/helixflow/config.toml"
)]
struct Cli {
    /// Log more: -v for information, -vv for debugging (HELIXFLOW_LOG sets a detailed filter)
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    verbose: u8,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a local cluster: coordinators, GPU nodes and a model
    Up(up::Args),
    /// Install the binary and the systemd units on this machine
    Install(install::Args),
    /// Check a configuration: its values, its certificate, the connection to the cluster, and a node's engines and GPU driver
    Check(check::Args),
    /// Remove the files that `install` created; configuration and data are kept
    Uninstall(install::Args),
    /// Create a cluster with this machine as its first coordinator
    Init(init::Args),
    /// Join a cluster with a token, as a coordinator, a node or an admin
    Join(join::Args),
    /// Create, list and revoke join tokens, and issue access tokens
    Token {
        #[command(subcommand)]
        command: token::Command,
    },
    /// Create, list and revoke the API keys of clients
    Key {
        #[command(subcommand)]
        command: key::Command,
    },
    /// List, restrict, export and erase tenants, and set their rate limits and quotas
    Tenant {
        #[command(subcommand)]
        command: tenant::Command,
    },
    /// Show usage: requests, tokens, time and energy
    Usage(records::UsageArgs),
    /// Show the audit log of admin actions
    Audit(records::Selection),
    /// Check the cluster against policies for SOC 2 and the GDPR, and verify the reports
    Compliance {
        #[command(subcommand)]
        command: compliance::Command,
    },
    /// Replicate and inspect the PostgreSQL databases that store usage and audit records
    Database {
        #[command(subcommand)]
        command: database::Command,
    },
    /// Revoke certificates, and print or rotate the CA
    Certificate {
        #[command(subcommand)]
        command: certificate::Command,
    },
    /// Complete a prompt and stream the text
    Generate(generate::Args),
    /// Chat with a model
    Chat(chat::Args),
    /// Start a coding agent with a model of the cluster, or print its settings
    Connect(commands::connect::Args),
    /// Print a link that signs in to the web console, and list and revoke its users
    Console(commands::console::Args),
    /// Show the cluster: coordinators, nodes, models and load
    Status(status::Args),
    /// Watch the cluster live: temperatures, clocks, queues and the leader
    Top(top::Args),
    /// Run a file of requests on spare capacity
    Batch {
        #[command(subcommand)]
        command: commands::batch::Command,
    },
    /// Set and show the power budgets of regions and zones
    Power {
        #[command(subcommand)]
        command: commands::power::Command,
    },
    /// List, show, add and remove recipes: the parsers, arguments and tuning of model families
    Recipe {
        #[command(subcommand)]
        command: commands::recipe::Command,
    },
    /// List, prefetch and delete the model weights on the disks of nodes
    Weights {
        #[command(subcommand)]
        command: commands::weights::Command,
    },
    /// Show the logs of the attached engines of a model or a node
    Logs(logs::Args),
    /// Write an archive for a bug report: versions, GPUs, configurations, events and engine logs, without keys and prompts
    SupportBundle(commands::support_bundle::Args),
    /// List what the cluster did, and why
    Events(events::Args),
    /// Deploy the models of a file, and roll out its changes
    Apply(deployment::ApplyArgs),
    /// Print the served models as a file for `apply`
    Export(deployment::ExportArgs),
    /// List, add, test, scale, replace and remove models, and fetch, push and pull model files
    Model {
        #[command(subcommand)]
        command: model::Command,
    },
    /// Show the planned replica moves, and why a replica cannot be placed
    Plan(plan::Args),
    /// Bootstrap, back up and restore a cluster
    Cluster {
        #[command(subcommand)]
        command: cluster::Command,
    },
    /// Run coordinators and manage their membership
    Coordinator {
        #[command(subcommand)]
        command: coordinator::Command,
    },
    /// Run GPU nodes, inspect them, and take them out of service
    Node {
        #[command(subcommand)]
        command: node::Command,
    },
    /// Show how a request was routed, and where its stream was migrated
    Explain(explain::Args),
    /// List, drain, fail over and restore regions, and run failover drills
    Region {
        #[command(subcommand)]
        command: region::Command,
    },
    /// Benchmark a running cluster, and compare two benchmark reports
    Bench(bench::Args),
    /// Run chaos experiments on a local cluster or in a simulated fleet
    Chaos {
        #[command(subcommand)]
        command: chaos::Command,
    },
    /// Print a shell completion script
    Completion(completion::Args),
}

fn main() -> ExitCode {
    let Cli { verbose, command } = Cli::parse();
    match run(command, verbose) {
        Ok(code) => code,
        Err(error) if error.is::<OutputClosed>() => ExitCode::from(OUTPUT_CLOSED),
        Err(error) => {
            eprintln!("helixflow: {error:#}");
            let was_removed =
                error.downcast_ref::<CoordinatorError>().is_some_and(CoordinatorError::is_no_member);
            if was_removed { ExitCode::from(REMOVED) } else { ExitCode::FAILURE }
        }
    }
}

fn run(command: Command, verbose: u8) -> anyhow::Result<ExitCode> {
    // Daemons set up their own telemetry.
    let is_daemon = matches!(
        command,
        Command::Coordinator { command: coordinator::Command::Run(_) }
            | Command::Node { command: node::Command::Run(_) }
    );
    if !is_daemon {
        // The warnings of simulated processes are intended, and `tokenizers` warns of vocabularies that are sound.
        let is_simulation = matches!(command, Command::Chaos { command: chaos::Command::Simulate(_) });
        telemetry::init_command(
            if is_simulation {
                ["off", "helixflow=info", "debug"]
            } else {
                ["warn,tk_encode=error", "info", "debug"]
            },
            verbose,
        )?;
    }
    // Commands that inspect a model run its template too.
    if let Ok(program) = DriverProgram::this_binary(&["node", "run-template"]) {
        helixflow_node::isolate_templates(program);
    }
    match command {
        Command::Up(args) => up::run(args),
        Command::Power { command } => commands::power::run(command),
        Command::Batch { command } => commands::batch::run(command),
        Command::Recipe { command } => commands::recipe::run(&command).map(|()| ExitCode::SUCCESS),
        Command::Weights { command } => commands::weights::run(command),
        Command::Logs(args) => logs::run(&args),
        Command::SupportBundle(args) => commands::support_bundle::run(&args, VERSION),
        Command::Events(args) => events::run(&args),
        Command::Check(args) => check::run(&args),
        Command::Install(args) => install::install(&args),
        Command::Uninstall(args) => install::uninstall(&args),
        Command::Init(args) => init::run(&args),
        Command::Join(args) => join::run(&args),
        Command::Token { command } => token::run(command),
        Command::Key { command } => key::run(command),
        Command::Tenant { command } => tenant::run(command),
        Command::Usage(args) => records::usage(args),
        Command::Audit(selection) => records::audit(&selection),
        Command::Compliance { command } => compliance::run(command),
        Command::Database { command } => database::run(command),
        Command::Certificate { command } => certificate::run(command),
        Command::Generate(args) => generate::run(args),
        Command::Chat(args) => chat::run(args),
        Command::Connect(args) => commands::connect::run(&args),
        Command::Console(args) => commands::console::run(args),
        Command::Status(args) => status::run(&args),
        Command::Top(args) => top::run(&args),
        Command::Apply(args) => deployment::apply(&args),
        Command::Export(args) => deployment::export(&args),
        Command::Model { command } => model::run(command),
        Command::Plan(args) => plan::run(&args),
        Command::Cluster { command } => cluster::run(command),
        Command::Coordinator { command } => coordinator::run(command, verbose),
        Command::Node { command } => node::run(command, verbose),
        Command::Explain(args) => explain::run(&args),
        Command::Region { command } => region::run(command),
        Command::Bench(args) => bench::run(&args),
        Command::Chaos { command } => chaos::run(command),
        Command::Completion(args) => completion::run(&args, Cli::command()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_the_newest_in_the_changelog_and_names_the_commit() {
        let newest = include_str!("../../CHANGELOG.md")
            .split("\n## ")
            .nth(1)
            .and_then(|section| section.split(' ').next());
        let printed = Cli::command().render_version();
        let commit = printed
            .strip_prefix(&format!("helixflow {} (", newest.unwrap()))
            .and_then(|rest| rest.strip_suffix("-dirty)\n").or(rest.strip_suffix(")\n")));
        let is_commit = |text: &str| text.len() >= 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        assert!(commit.is_some_and(|commit| is_commit(commit) || commit == "unknown commit"), "{printed}");
    }
}
