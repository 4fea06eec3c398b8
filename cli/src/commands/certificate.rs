//! `helixflow certificate`: enrolls for, recovers and revokes mTLS certificates, and prints or rotates the CA.

mod emergency;
mod enroll;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::ValueHint;
use helixflow_env::Env;
use helixflow_env::config::expand_path;
use helixflow_model::Role;
use helixflow_proto::convert::role;
use helixflow_proto::v1::RevocationReport;
use helixflow_records::entry::OK;
use serde_json::Value;

use crate::commands::records::visit_actions;
use crate::context::admin_recovery::{DEFAULT_CONFIG, LocalCoordinator, user_name};
use crate::context::endpoint::Target;
use crate::context::operator::OperatorFolder;
use crate::output::{revocation, terminal};

/// Subcommands of `certificate`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Revoke the certificates of a machine or an admin, and close their connections
    #[command(
        after_help = "A node or an admin can join again with a new token. To remove a coordinator, use `helixflow \
            coordinator remove` instead."
    )]
    Revoke {
        /// Role of the certificate holder: `coordinator`, `node` or `operator` (admin)
        #[arg(value_parser = role)]
        role: Role,
        /// Id of the coordinator or node, or name of the admin
        name: String,
        #[command(flatten)]
        target: Target,
    },
    /// Print the cluster's CA certificates, which clients with API keys need
    Authorities {
        #[command(flatten)]
        target: Target,
    },
    /// Get the certificate of a node or an admin for a standing secret, in place of a join token
    Enroll(enroll::Args),
    /// Become an admin on a coordinator's machine, without a token
    #[command(
        after_help = "It needs the right to read the coordinator's data_dir, and works without a quorum. The audit log records it."
    )]
    Recover {
        /// Configuration of the running coordinator
        #[arg(long, value_name = "FILE.toml", value_hint = ValueHint::FilePath, value_parser = expand_path, default_value = DEFAULT_CONFIG)]
        config: PathBuf,
        /// Name of the admin [default: the user's name]
        #[arg(long)]
        name: Option<String>,
    },
    /// Rotate the certificate authority (CA) without downtime
    #[command(
        after_help = "The new CA starts issuing once every machine has renewed its certificate; the old CA is removed when \
            no certificate depends on it.\nClients with API keys need the new output of `helixflow certificate \
            authorities` within one certificate lifetime.\nThe old CA stays trusted for three certificate lifetimes: if its key \
            was stolen, use --emergency."
    )]
    Rotate {
        /// Distrust the old CA and the token-signing keys at once. All coordinators must be stopped, and everybody joins again
        #[arg(long, requires = "config")]
        emergency: bool,
        /// Configuration of the coordinator that continues the cluster after --emergency
        #[arg(long, value_name = "FILE.toml", value_hint = ValueHint::FilePath, value_parser = expand_path, requires = "emergency")]
        config: Option<PathBuf>,
        /// Do not ask for confirmation
        #[arg(long, requires = "emergency")]
        yes: bool,
        #[command(flatten)]
        target: Target,
    },
}

pub(crate) fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Revoke { role, name, target } => {
            let connection = target.open()?;
            let report = connection.wait(connection.client.revoke_certificates_with_report(role, &name))?;

            if role == Role::Operator {
                check_admin_exists(&name, &target)?;
            }

            terminal::line(format_args!("the certificates of {role} {name} are revoked"))?;
            if role == Role::Operator {
                describe_revoked_admin(report.as_ref())?;
            }
        }
        Command::Authorities { target } => {
            let connection = target.open()?;
            terminal::write(connection.wait(connection.client.authorities())?)?;
        }
        Command::Enroll(args) => enroll::run(args)?,
        Command::Recover { config, name } => recover(&config, &name.unwrap_or_else(user_name))?,
        Command::Rotate { config: Some(config), yes, .. } => return emergency::run(&config, yes),
        Command::Rotate { target, .. } => {
            let connection = target.open()?;
            connection.wait(connection.client.add_authority(String::new(), String::new(), 0))?;
            terminal::line(
                "CA rotation has started: the new CA replaces the old CA step by step.\n\
                 Give clients with API keys the new output of `helixflow certificate authorities` within one certificate \
                 lifetime",
            )?;
        }
    }

    Ok(ExitCode::SUCCESS)
}

fn recover(config: &Path, name: &str) -> anyhow::Result<()> {
    let env = Env::real();
    let coordinator = LocalCoordinator::load(&env, config)?;
    let cluster = coordinator.0.cluster.as_str();

    let folder = OperatorFolder::find()?;
    coordinator.issue(&env, name, &folder.certificate(cluster))?;
    folder.remember_coordinator(&env, cluster, &std::path::absolute(config)?);

    let saved = folder.save(&env, cluster, &[coordinator.endpoint()])?;
    terminal::line(format_args!(
        "you are now the admin {name} of cluster {cluster}: see `helixflow status`\n{saved}"
    ))
}

fn describe_revoked_admin(report: Option<&RevocationReport>) -> anyhow::Result<()> {
    let Some(report) = report else {
        return terminal::line(
            "the sign-ins, join tokens and API keys of this admin stay valid: see `helixflow console list`, `helixflow token list` and \
             `helixflow key list`",
        );
    };

    terminal::line(revocation::ended(report))?;
    revocation::remaining(report)
        .into_iter()
        .chain(revocation::unattributed(report))
        .try_for_each(terminal::line)
}

/// Reports a mistyped name. The cluster keeps no list of admins, so only the audit log knows them.
fn check_admin_exists(name: &str, target: &Target) -> anyhow::Result<()> {
    let mut admins = BTreeSet::new();
    visit_actions(target, |action| {
        admins.extend(action.operator.strip_prefix("operator ").map(str::to_owned));
        if action.outcome == OK
            && ["Join", "Enroll", "RecoverAdmin", "CreateJoinToken"].contains(&action.operation.as_str())
        {
            let details: Value = serde_json::from_str(&action.details).unwrap_or_default();
            admins.extend(details["name"].as_str().map(str::to_owned));
        }
    })?;

    anyhow::ensure!(
        admins.contains(name),
        "any certificate of {name} is revoked, but the audit log knows no such admin: check the name with `helixflow audit`"
    );

    Ok(())
}
