//! `helixflow console`: prints a link that signs in to the web console, and lists and revokes its users.

use std::process::ExitCode;

use helixflow_model::TenantId;
use helixflow_proto::v1::{CreateSignInLinkRequest, PersonSummary};

use crate::context::endpoint::Target;
use crate::context::http_api::parse_url;
use crate::output::{revocation, terminal};

/// Options of `console`.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, after_help = "The link works once, and for five minutes.")]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Name of the person who signs in [default: that in your certificate, else admin]
    #[arg(long)]
    name: Option<String>,
    /// Tenant of the person's keys and chats; created if it does not exist
    #[arg(long, default_value = "admins")]
    tenant: TenantId,
    /// Role of the person; a member manages only their own keys
    #[arg(long, default_value = "admin", value_parser = ["admin", "member"])]
    role: String,
    /// URL at which the browser reaches a coordinator [default: its `console.url`, else its own address]
    #[arg(long, value_parser = parse_url)]
    url: Option<String>,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List the people who have a sign-in or a key
    List {
        /// Print JSON; its keys are stable
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Sign a person out everywhere, revoke their keys, and cancel their batches
    Revoke {
        /// Name of the person, as shown by `helixflow console list`
        name: String,
        #[command(flatten)]
        target: Target,
    },
}

pub(crate) fn run(Args { command, name, tenant, role, url, target }: Args) -> anyhow::Result<ExitCode> {
    match command {
        None => {
            let connection = target.open()?;
            let invites_admin = name.is_some() && role == "admin";
            let request = CreateSignInLinkRequest {
                name: name.unwrap_or_default(),
                tenant: tenant.to_string(),
                role: role.clone(),
            };

            let link = connection.wait(connection.client.create_sign_in_link(request))?;

            if invites_admin {
                terminal::message(
                    "An admin can change and remove models. To invite a member, add --role member.",
                );
            }
            terminal::message(format_args!(
                "Open this within five minutes to sign in as {} ({role}, tenant {tenant}):",
                link.name
            ));
            terminal::line(format_args!("{}/#link={}", url.unwrap_or(link.url), link.secret))?;
        }
        Some(Command::List { json, target }) => {
            let connection = target.open()?;
            list(connection.wait(connection.client.people())?, json)?;
        }
        Some(Command::Revoke { name, target }) => revoke(&name, &target)?,
    }

    Ok(ExitCode::SUCCESS)
}

fn revoke(name: &str, target: &Target) -> anyhow::Result<()> {
    let connection = target.open()?;
    let revoked = connection.wait(connection.client.revoke_person_with_report(name.to_owned()));
    let report = revoked?;

    terminal::line(format_args!("{name} is signed out, and has no keys any more"))?;
    let Some(report) = report else { return Ok(()) };

    terminal::line(revocation::ended(&report))?;
    revocation::remaining(&report).into_iter().try_for_each(terminal::line)?;

    if report.has_certificate {
        terminal::message(format_args!(
            "warning: {name} has used an admin's certificate, and can sign in with it again: run `helixflow certificate revoke operator {name}`"
        ));
    }

    // A second account with the same address has a suffix, and may be the one that was meant.
    let namesake = format!("{} (", name.to_ascii_lowercase());
    for person in connection.wait(connection.client.people())? {
        if person.name.to_ascii_lowercase().starts_with(&namesake) {
            terminal::message(format_args!(
                "warning: {} is another account, and is not revoked",
                terminal::escape(&person.name)
            ));
        }
    }

    Ok(())
}

fn list(people: Vec<PersonSummary>, as_json: bool) -> anyhow::Result<()> {
    if as_json {
        return terminal::line(serde_json::to_string_pretty(&people)?);
    }

    let mut table = terminal::table(&["person", "tenant", "role", "sign-ins", "keys"]);
    for PersonSummary { name, tenant, role, sign_ins, keys } in people {
        table.add_row([name, tenant, role, sign_ins.to_string(), keys.join(", ")]);
    }

    terminal::line(table)
}
