//! `helixflow key`: creates, lists and revokes the API keys of clients.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use helixflow_client::{Client, Session};
use helixflow_env::Env;
use helixflow_model::TenantId;
use helixflow_proto::v1::ApiKey;
use serde_json::json;

use crate::context::endpoint::Target;
use crate::output::terminal;

/// Subcommands of `key`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Create a key and print it; it is shown only once
    #[command(
        after_help = "Clients send the key as metadata: `authorization: Bearer KEY`. It permits only inference requests, or with --read-only only reading."
    )]
    Create {
        /// Tenant that owns the key; created if it does not exist
        #[arg(value_name = "TENANT")]
        tenant: TenantId,
        /// Key lifetime in days [default: no expiry]
        #[arg(long, value_name = "DAYS", value_parser = clap::value_parser!(u64).range(1..=36_500))]
        days: Option<u64>,
        /// Create a key for dashboards and on-call staff: it can read the state of the whole cluster, but cannot change it or run inference
        #[arg(long)]
        read_only: bool,
        #[command(flatten)]
        target: Target,
    },
    /// List the keys
    List {
        /// Print JSON; its keys are stable
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Revoke a key
    Revoke {
        /// Id of the key, as shown by `helixflow key list`
        id: String,
        #[command(flatten)]
        target: Target,
    },
}

pub(crate) fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Create { tenant, days, read_only, target } => create(&tenant, days, read_only, &target)?,
        Command::List { json, target } => {
            let connection = target.open()?;
            list(connection.wait(connection.client.keys())?, json)?;
        }
        Command::Revoke { id, target } => {
            let connection = target.open()?;
            let keys = connection.wait(connection.client.keys())?;
            // The argument may be the key itself, which belongs in no message.
            ensure!(
                keys.iter().any(|key| key.id == id),
                "there is no key with this id: `helixflow key list` shows the ids of all keys"
            );

            let removed =
                connection.wait(async { connection.client.open_session().await?.remove_key(&id).await });
            removed.context("revoking the key")?;
            terminal::line(format_args!("key {id} is revoked"))?;
        }
    }

    Ok(ExitCode::SUCCESS)
}

fn create(tenant: &TenantId, days: Option<u64>, read_only: bool, target: &Target) -> anyhow::Result<()> {
    let env = Env::real();
    let [id, high, low] = [(); 3].map(|()| env.random.next_u64());
    let id = format!("{id:016x}");
    let secret = format!("hfk_{high:016x}{low:016x}");
    let now = u64::try_from(env.wall_clock.now_unix_ms()).unwrap_or(0);

    let life = |days| Duration::from_secs(days * 24 * 60 * 60).as_millis() as u64;
    let expires = days.map(|days| now.saturating_add(life(days)));
    let connection = target.open()?;
    connection.wait(async {
        let client = &connection.client;
        let mut writes = client.open_session().await?;
        create_tenant(client, &mut writes, tenant).await?;
        if read_only {
            writes.put_read_only_key(&id, tenant.as_str(), &secret, expires).await?;
        } else {
            writes.put_key(&id, tenant.as_str(), &secret, expires).await?;
        }

        anyhow::Ok(())
    })?;

    terminal::message(format_args!("key {id} of tenant {tenant}; it is shown only now:"));
    terminal::line(secret)
}

/// Creates a tenant unless it exists.
pub(crate) async fn create_tenant(
    client: &Client,
    writes: &mut Session,
    tenant: &TenantId,
) -> anyhow::Result<()> {
    if client.tenant(tenant.as_str()).await?.is_none() {
        ensure!(
            *tenant != TenantId::default(),
            "requests without a key count as the tenant {tenant}: choose another name"
        );
        writes.put_tenant(tenant.as_str(), tenant.as_str(), None).await?;
    }
    Ok(())
}

fn list(keys: Vec<ApiKey>, as_json: bool) -> anyhow::Result<()> {
    if as_json {
        let row = |ApiKey { id, tenant, expires_unix_ms, read_only }| json!({ "id": id, "tenant": tenant, "expires_unix_ms": expires_unix_ms, "read_only": read_only });
        return terminal::line(serde_json::to_string_pretty(&keys.into_iter().map(row).collect::<Vec<_>>())?);
    }

    let mut table = terminal::table(&["key", "tenant", "valid until", "permits"]);
    for ApiKey { id, tenant, expires_unix_ms, read_only } in keys {
        let end = expires_unix_ms.map_or_else(|| "no end".to_owned(), terminal::date);
        table.add_row([id, tenant, end, if read_only { "reading" } else { "inference" }.to_owned()]);
    }

    terminal::line(table)
}
