//! The `helixflow` binary: the daemons, and the commands to use and operate a cluster.
//!
//! Exit codes: 0 success, 1 failure, 2 wrong usage, 3 the coordinator was removed from its cluster, 130 interrupted,
//! 141 standard output was closed.
#![expect(clippy::print_stderr, reason = "a command prints to its terminal")]

mod commands;
mod context;
mod daemon;
mod help;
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
mod manual;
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

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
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

/// HelixFlow serves large models on your own GPU machines, for coding agents and other clients. It runs vLLM, SGLang or llama.cpp on
/// them, offers the APIs of OpenAI and Anthropic, and keeps serving through heat, crashes and the loss of a region.
#[derive(Debug, Parser)]
#[command(
    name = "helixflow",
    version = VERSION,
    max_term_width = 110,
    after_help = "Start with `helixflow up` to try it, or with `helixflow init --node` on a GPU machine. \
                  `helixflow COMMAND --help` describes a command.\n\n\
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
    /// Start a cluster on this computer, to try HelixFlow
    Up(up::Args),
    /// Install or upgrade the binary and the services on this machine
    Install(install::InstallArgs),
    /// Check a configuration and the machine that it is for
    ///
    /// Checks its values, its certificate, the connection to the cluster, and a node's engines and GPU driver.
    Check(check::Args),
    /// Remove what `install` added, but no configuration or data
    Uninstall(install::UninstallArgs),
    /// Create a cluster with this machine as its first coordinator
    Init(init::Args),
    /// Join a cluster as a node, a coordinator or an admin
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
    /// List, restrict, export and erase tenants, and set quotas
    Tenant {
        #[command(subcommand)]
        command: tenant::Command,
    },
    /// Show usage: requests, tokens, time and energy
    Usage(records::UsageArgs),
    /// Show the audit log of admin actions
    Audit(records::Selection),
    /// Check the cluster against policies for SOC 2 and the GDPR
    Compliance {
        #[command(subcommand)]
        command: compliance::Command,
    },
    /// Replicate and inspect the PostgreSQL databases of the records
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
    /// Start a coding agent with a model, or print its settings
    Connect(commands::connect::Args),
    /// Sign in to the web console, and list and revoke its users
    Console(commands::console::Args),
    /// Show the cluster: coordinators, nodes, models and load
    Status(status::Args),
    /// Watch temperatures, clocks, queues and the leader live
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
    /// Manage the parsers, arguments and tuning of model families
    Recipe {
        #[command(subcommand)]
        command: commands::recipe::Command,
    },
    /// List, prefetch and delete the weights on the disks of nodes
    Weights {
        #[command(subcommand)]
        command: commands::weights::Command,
    },
    /// Show the logs of the attached engines of a model or a node
    Logs(logs::Args),
    /// Write an archive for a bug report, without keys and prompts
    ///
    /// The archive has versions, GPUs, configurations, events and engine logs.
    SupportBundle(commands::support_bundle::Args),
    /// List what the cluster did, and why
    Events(events::Args),
    /// Test the webhooks that are told of problems
    Notifications {
        #[command(subcommand)]
        command: commands::notifications::Command,
    },
    /// Deploy the models of a file, and roll out its changes
    Apply(deployment::ApplyArgs),
    /// Print the served models as a file for `apply`
    Export(deployment::ExportArgs),
    /// Add, list, test, scale, roll out and remove models
    Model {
        #[command(subcommand)]
        command: model::Command,
    },
    /// Show planned replica moves, and why a replica is not placed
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
    /// Drain, inspect, remove and run GPU nodes
    Node {
        #[command(subcommand)]
        command: node::Command,
    },
    /// Show how a request was routed, and where its stream has moved
    Explain(explain::Args),
    /// List, drain, fail over and restore regions, and run drills
    Region {
        #[command(subcommand)]
        command: region::Command,
    },
    /// Benchmark a running cluster, and compare two reports
    Bench(bench::Args),
    /// Run chaos experiments on a local or a simulated cluster
    Chaos {
        #[command(subcommand)]
        command: chaos::Command,
    },
    /// Print a shell completion script
    Completion(completion::Args),
}

fn main() -> ExitCode {
    let matches = help::with_groups(Cli::command()).get_matches();
    let Cli { verbose, command } = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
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
        Command::Notifications { command } => commands::notifications::run(command),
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
