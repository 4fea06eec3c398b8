//! The subcommands of `helixflow`, each in the module of its name. `records` has `usage` and `audit`, and
//! `deployment` has `apply` and `export`.
//!
//! - Set-up: `up`, `install`, `check`, `init`, `join`, `completion`.
//! - Inference: `generate`, `chat`, `connect`, `model`, `deployment`.
//! - Monitoring: `status`, `top`, `logs`, `events`, `plan`, `explain`, `records`, `support_bundle`.
//! - Operations: `cluster`, `coordinator`, `node`, `region`, `weights`, `database`.
//! - Access and compliance: `console`, `token`, `key`, `certificate`, `tenant`, `compliance`.
//! - Testing: `bench`, `chaos`.

pub(crate) mod batch;
pub(crate) mod bench;
pub(crate) mod certificate;
pub(crate) mod chaos;
pub(crate) mod chat;
pub(crate) mod check;
pub(crate) mod cluster;
pub(crate) mod completion;
#[cfg(feature = "compliance")]
pub(crate) mod compliance;
pub(crate) mod connect;
pub(crate) mod console;
pub(crate) mod coordinator;
#[cfg(feature = "postgres")]
pub(crate) mod database;
pub(crate) mod deployment;
pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod generate;
pub(crate) mod init;
pub(crate) mod install;
pub(crate) mod join;
pub(crate) mod key;
pub(crate) mod logs;
pub(crate) mod model;
pub(crate) mod node;
pub(crate) mod notifications;
pub(crate) mod plan;
pub(crate) mod power;
pub(crate) mod recipe;
pub(crate) mod records;
pub(crate) mod region;
pub(crate) mod status;
pub(crate) mod support_bundle;
pub(crate) mod tenant;
pub(crate) mod token;
pub(crate) mod top;
pub(crate) mod up;
pub(crate) mod weights;

/// Declares the module of a command whose Cargo feature this build may lack. The command then says so, whatever its arguments are.
macro_rules! unless_feature {
    ($feature:literal, $command:ident) => {
        #[cfg(not(feature = $feature))]
        pub(crate) mod $command {
            #[derive(Debug, clap::Subcommand)]
            pub(crate) enum Command {
                #[command(external_subcommand)]
                Any(Vec<String>),
            }

            pub(crate) fn run(Command::Any(_arguments): Command) -> anyhow::Result<std::process::ExitCode> {
                anyhow::bail!(helixflow_env::config::missing_feature($feature))
            }
        }
    };
}

unless_feature!("compliance", compliance);
unless_feature!("postgres", database);
