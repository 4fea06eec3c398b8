//! `helixflow token`: creates, lists and revokes join tokens, and issues access tokens to clients.

mod join_line;

use std::process::ExitCode;

use anyhow::ensure;
use helixflow_model::{Region, Role, TenantId};
use helixflow_proto::convert::role;
use helixflow_proto::v1::{CreateJoinTokenRequest, JoinToken};
use serde_json::json;

use crate::commands::key::create_tenant;
use crate::context::endpoint::Target;
use crate::output::terminal;

/// Subcommands of `token`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Create a join token and print it; it is shown only once
    Create {
        /// Role that the token grants: `coordinator`, `node` or `operator` (admin)
        #[arg(long, value_parser = role, required_unless_present = "command")]
        role: Option<Role>,
        /// Print a shell command that installs the coordinator's binary on a new machine, joins it and starts its service. By default
        /// the machine becomes a node in the coordinator's region
        #[arg(long)]
        command: bool,
        /// Restrict the token to this region
        #[arg(long, value_name = "NAME")]
        region: Option<Region>,
        /// Name of the admin who joins with the token, as the audit log will show it [default: the admin chooses]
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// Maximum number of uses
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
        uses: u32,
        /// Token lifetime in minutes
        #[arg(long, value_name = "MINUTES", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=43_200))]
        minutes: u64,
        #[command(flatten)]
        target: Target,
    },
    /// List the join tokens that are still valid
    List {
        /// Print JSON; its keys are stable
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Issue an access token (JWT) to a client and print it; it is shown only once
    #[command(after_help = "Clients send it like an API key: `authorization: Bearer TOKEN`.")]
    Issue {
        /// Tenant that owns the token; created if it does not exist
        #[arg(value_name = "TENANT")]
        tenant: TenantId,
        /// User that the token identifies (the `sub` claim)
        #[arg(long, value_name = "NAME", default_value = "")]
        user: String,
        /// Token lifetime in hours
        #[arg(long, value_name = "HOURS", default_value_t = 24, value_parser = clap::value_parser!(u64).range(1..=720))]
        hours: u64,
        #[command(flatten)]
        target: Target,
    },
    /// Revoke a token
    Revoke {
        /// Id of the token, as shown by `helixflow token list`; with --access the token itself or its id
        #[arg(allow_hyphen_values = true)]
        id: String,
        /// Revoke an access token, including one from an external issuer
        #[arg(long)]
        access: bool,
        #[command(flatten)]
        target: Target,
    },
}

pub(crate) fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Create { role, command, region, name, uses, minutes, target } => {
            let request = CreateJoinTokenRequest {
                role: role.unwrap_or(Role::Node).to_string(),
                region: region.map(|region| region.to_string()).unwrap_or_default(),
                name: name.unwrap_or_default(),
                uses,
                life_s: minutes * 60,
            };

            if command {
                ensure!(role != Some(Role::Operator), "an admin runs no service: omit --command");
                print_command(request, &target)?;
            } else {
                let connection = target.open()?;
                terminal::line(connection.wait(connection.client.create_join_token_with(request))?)?;
            }
        }
        Command::List { json, target } => {
            let connection = target.open()?;
            list(connection.wait(connection.client.join_tokens())?, json)?;
        }
        Command::Issue { tenant, user, hours, target } => {
            let connection = target.open()?;
            let (token, id) = connection.wait(async {
                let client = &connection.client;
                create_tenant(client, &mut client.open_session().await?, &tenant).await?;
                anyhow::Ok(client.issue_access_token(tenant.as_str(), &user, hours * 3600).await?)
            })?;
            terminal::message(format_args!("access token {id} of tenant {tenant}; it is shown only now:"));
            terminal::line(token)?;
        }
        Command::Revoke { id, access, target } => {
            let connection = target.open()?;
            if access {
                connection.wait(connection.client.revoke_access_token(id))?;
                terminal::line("the access token is revoked")?;
            } else {
                connection.wait(connection.client.revoke_join_token(id.clone()))?;
                terminal::line(format_args!("token {id} is revoked"))?;
            }
        }
    }

    Ok(ExitCode::SUCCESS)
}

fn print_command(mut request: CreateJoinTokenRequest, target: &Target) -> anyhow::Result<()> {
    let connection = target.open()?;
    let binary = connection.wait(connection.client.describe_binary())?;
    if request.region.is_empty() {
        request.region.clone_from(&binary.region);
    }

    let token = connection.wait(connection.client.create_join_token_with(request.clone()))?;
    let CreateJoinTokenRequest { role, region, .. } = request;
    let example = if role == Role::Node.to_string() { "--engine vllm" } else { "--observer" };
    terminal::message(format_args!(
        "Run this on the new {role} in region {region}. Append any options of `helixflow join`, such as {example}:"
    ));

    terminal::line(join_line::render(&binary, &token))
}

fn list(tokens: Vec<JoinToken>, as_json: bool) -> anyhow::Result<()> {
    if as_json {
        let row = |token: JoinToken| {
            let JoinToken { id, role, region, uses, expires_unix_ms } = token;
            json!({ "id": id, "role": role, "region": region, "uses": uses, "expires_unix_ms": expires_unix_ms })
        };
        return terminal::line(serde_json::to_string_pretty(
            &tokens.into_iter().map(row).collect::<Vec<_>>(),
        )?);
    }

    let mut table = terminal::table(&["token", "for a new", "region", "uses left", "valid until"]);
    for JoinToken { id, role, region, uses, expires_unix_ms } in tokens {
        let region = if region.is_empty() { "any".to_owned() } else { region };
        table.add_row([id, role, region, uses.to_string(), terminal::date(expires_unix_ms)]);
    }

    terminal::line(table)
}
