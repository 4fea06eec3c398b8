//! `helixflow tenant`: lists tenants, restricts where their requests are served, and sets their rate limits and quotas.

mod data;

use std::process::ExitCode;

use helixflow_model::{Region, TenantId};
use helixflow_proto::v1::{Quota, RestrictTenantRequest, SetQuotasRequest, TenantQuotas, TenantSummary};
use serde_json::{Value, json};

use crate::context::endpoint::Target;
use crate::output::terminal;

/// Subcommands of `tenant`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the tenants
    List {
        /// Print JSON; its keys are stable
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Restrict the regions and the priority of a tenant's requests; without options, restore the defaults
    Restrict {
        /// Tenant name, as given to `helixflow key create`
        tenant: TenantId,
        /// Serve the tenant's requests only in these regions, even during a failover
        #[arg(long, value_name = "REGION", value_delimiter = ',')]
        regions: Vec<Region>,
        /// Staleness limit: a coordinator without a quorum for this long rejects the tenant's requests
        #[arg(long, value_name = "SECONDS")]
        max_staleness: Option<u32>,
        /// Highest priority of the tenant's requests; a higher one is lowered to it [default: normal]
        #[arg(long, value_name = "PRIORITY", value_parser = ["low", "normal", "high"])]
        max_priority: Option<String>,
        #[command(flatten)]
        target: Target,
    },
    /// Set a tenant's rate limits and quotas; without options, show them
    #[command(
        after_help = "Both prompt and output tokens count. A running request is never cut off: its tokens count against \
            later requests."
    )]
    Quota {
        /// Tenant name, as given to `helixflow key create`
        tenant: TenantId,
        /// Scope of the limits: the whole tenant, or each of its users or API keys
        #[arg(long = "for", value_name = "WHOM", value_enum, default_value_t = QuotaHolder::Tenant)]
        holder: QuotaHolder,
        #[command(flatten)]
        limits: Limits,
        /// Percentage at which cached prompt tokens count towards all token limits of the tenant; 100 by default
        #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(..=100))]
        cached_token_percent: Option<u32>,
        #[command(flatten)]
        target: Target,
    },
    /// Print all data of a tenant as JSON: settings, keys, cached answers, stored responses, batches, requests and actions
    Export {
        /// Tenant name, as given to `helixflow key create`
        tenant: TenantId,
        #[command(flatten)]
        target: Target,
    },
    /// Remove a tenant, erase its data from every storage location, and verify the erasure
    Erase(data::EraseArgs),
}

/// Whom a quota is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum QuotaHolder {
    Tenant,
    EachUser,
    EachKey,
}

/// A number, or none.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limit<T>(Option<T>);

impl<T: std::str::FromStr> std::str::FromStr for Limit<T> {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "none" {
            return Ok(Self(None));
        }
        text.parse().map(|number| Self(Some(number))).map_err(|_| "give a whole number, or `none`")
    }
}

/// The numbers of a quota; what is not given stays as it is.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Limits {
    /// Rate limit in requests per minute (sliding window), or `none`
    #[arg(long, value_name = "NUMBER")]
    requests_per_minute: Option<Limit<u32>>,
    /// Rate limit in tokens per minute (sliding window), or `none`
    #[arg(long, value_name = "NUMBER")]
    tokens_per_minute: Option<Limit<u64>>,
    /// Maximum number of concurrent requests, or `none`
    #[arg(long, value_name = "NUMBER")]
    concurrent_requests: Option<Limit<u32>>,
    /// Token quota per calendar month (UTC), or `none`
    #[arg(long, value_name = "NUMBER")]
    tokens_per_month: Option<Limit<u64>>,
}

impl Limits {
    /// Changes a quota; returns whether any number was given.
    fn apply_to(self, quota: &mut Quota) -> bool {
        fn set<T>(limit: Option<Limit<T>>, to: &mut Option<T>) -> bool {
            limit.map(|Limit(limit)| *to = limit).is_some()
        }

        [
            set(self.requests_per_minute, &mut quota.requests_per_minute),
            set(self.tokens_per_minute, &mut quota.tokens_per_minute),
            set(self.concurrent_requests, &mut quota.concurrent_requests),
            set(self.tokens_per_month, &mut quota.tokens_per_month),
        ]
        .contains(&true)
    }
}

pub(crate) fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Export { tenant, target } => return data::export(&tenant, &target),
        Command::Erase(args) => return data::erase(&args),
        Command::List { json, target } => {
            let connection = target.open()?;
            list(connection.wait(connection.client.tenants())?, json)?;
        }
        Command::Restrict { tenant, regions, max_staleness: max_staleness_s, max_priority, target } => {
            let connection = target.open()?;
            let regions = regions.iter().map(ToString::to_string).collect();
            let max_priority = max_priority.unwrap_or_default();
            let mut request =
                RestrictTenantRequest { tenant: tenant.to_string(), regions, max_staleness_s, max_priority };
            if !request.regions.is_empty() || max_staleness_s.is_some() || !request.max_priority.is_empty() {
                keep_others(&mut request, connection.wait(connection.client.tenants())?);
            }

            let mut place = places(&request.regions);
            if !request.max_priority.is_empty() {
                place = format!("{place}, with priority {} at most", request.max_priority);
            }

            connection.wait(connection.client.restrict_tenant(request))?;
            terminal::line(format_args!("requests of {tenant} are served in {place}"))?;
        }
        Command::Quota { tenant, holder, limits, cached_token_percent, target } => {
            let connection = target.open()?;
            let known = connection.wait(connection.client.tenants())?;
            let known = known.into_iter().find(|listed| listed.tenant == tenant.as_str());
            let exists = known.is_some();
            let known = known.unwrap_or_default();

            let mut quotas = known.quotas.unwrap_or_default();
            let quota = match holder {
                QuotaHolder::Tenant => &mut quotas.tenant,
                QuotaHolder::EachUser => &mut quotas.each_user,
                QuotaHolder::EachKey => &mut quotas.each_key,
            };

            if limits.apply_to(quota.get_or_insert_default()) || cached_token_percent.is_some() {
                quotas.cached_token_percent = cached_token_percent.or(quotas.cached_token_percent);
                let request = SetQuotasRequest { tenant: tenant.to_string(), quotas: Some(quotas) };

                // The coordinator creates a tenant that a group is mapped to, and refuses any other that does not exist.
                connection.wait(connection.client.set_quotas(request))?;
            } else if !exists {
                anyhow::bail!("{tenant} does not exist: `helixflow key create {tenant}` creates it");
            }

            terminal::line(format_args!("{tenant}: {}", describe(Some(&quotas), known.tokens_this_month)))?;
            if limits_only_keys(&quotas) {
                terminal::message(
                    "warning: people who sign in to the console create their own keys, each with a fresh limit: to limit them, set the same \
                     --for each-user",
                );
            }
        }
    }

    Ok(ExitCode::SUCCESS)
}

/// Whether each key has a limit that each user lacks, so that a person gets round it with another key.
fn limits_only_keys(quotas: &TenantQuotas) -> bool {
    let key = quotas.each_key.unwrap_or_default();
    let user = quotas.each_user.unwrap_or_default();

    (key.requests_per_minute.is_some() && user.requests_per_minute.is_none())
        || (key.tokens_per_minute.is_some() && user.tokens_per_minute.is_none())
        || (key.concurrent_requests.is_some() && user.concurrent_requests.is_none())
        || (key.tokens_per_month.is_some() && user.tokens_per_month.is_none())
}

/// Keeps the restrictions that no option names.
fn keep_others(request: &mut RestrictTenantRequest, tenants: Vec<TenantSummary>) {
    let Some(known) = tenants.into_iter().find(|listed| listed.tenant == request.tenant) else { return };
    if request.regions.is_empty() {
        request.regions = known.regions;
    }
    if request.max_priority.is_empty() && known.max_priority != "normal" {
        request.max_priority = known.max_priority;
    }

    request.max_staleness_s = request.max_staleness_s.or(known.max_staleness_s);
}

/// Describes the quotas of a tenant, which has used so many tokens this month.
fn describe(quotas: Option<&TenantQuotas>, tokens_this_month: u64) -> String {
    let quotas = quotas.copied().unwrap_or_default();
    let holders = [("", quotas.tenant), ("each user: ", quotas.each_user), ("each key: ", quotas.each_key)];
    let describe = |(holder, quota): (&str, Option<Quota>)| {
        let quota = quota.unwrap_or_default();
        let month = quota.tokens_per_month.map(|limit| match holder {
            "" => format!("{limit} tokens a month ({tokens_this_month} used)"),
            _ => format!("{limit} tokens a month"),
        });

        let limits = [
            quota.requests_per_minute.map(|limit| format!("{limit} requests a minute")),
            quota.tokens_per_minute.map(|limit| format!("{limit} tokens a minute")),
            quota.concurrent_requests.map(|limit| format!("{limit} requests at the same time")),
            month,
        ];
        let limits: Vec<String> = limits.into_iter().flatten().collect();
        (!limits.is_empty()).then(|| format!("{holder}{}", limits.join(", ")))
    };

    let cached = quotas.cached_token_percent.map(|percent| format!("cached tokens count {percent} %"));
    let described: Vec<String> = holders.into_iter().filter_map(describe).chain(cached).collect();
    if described.is_empty() { "no quotas".to_owned() } else { described.join("; ") }
}

fn quota_to_json(quota: Option<Quota>) -> Value {
    let Quota { requests_per_minute, tokens_per_minute, concurrent_requests, tokens_per_month } =
        quota.unwrap_or_default();
    json!({
        "requests_per_minute": requests_per_minute, "tokens_per_minute": tokens_per_minute,
        "concurrent_requests": concurrent_requests, "tokens_per_month": tokens_per_month,
    })
}

fn to_json(tenant: TenantSummary) -> Value {
    let TenantSummary {
        tenant,
        display_name,
        regions,
        max_staleness_s,
        tokens_this_month,
        quotas,
        max_priority,
    } = tenant;

    let TenantQuotas { tenant: whole, each_user, each_key, cached_token_percent } =
        quotas.unwrap_or_default();
    let [whole, each_user, each_key] = [whole, each_user, each_key].map(quota_to_json);
    json!({
        "tenant": tenant, "display_name": display_name, "regions": regions,
        "max_staleness_s": max_staleness_s, "max_priority": max_priority, "tokens_this_month": tokens_this_month,
        "quotas": { "tenant": whole, "each_user": each_user, "each_key": each_key },
        "cached_token_percent": cached_token_percent.unwrap_or(100),
    })
}

fn places(regions: &[String]) -> String {
    if regions.is_empty() { "every region".to_owned() } else { regions.join(", ") }
}

fn list(tenants: Vec<TenantSummary>, as_json: bool) -> anyhow::Result<()> {
    if as_json {
        let rows: Vec<_> = tenants.into_iter().map(to_json).collect();
        return terminal::line(serde_json::to_string_pretty(&rows)?);
    }

    let mut table =
        terminal::table(&["tenant", "name", "served in", "max. staleness", "max. priority", "quotas"]);
    for summary in tenants {
        let quotas = describe(summary.quotas.as_ref(), summary.tokens_this_month);
        let TenantSummary { tenant, display_name, regions, max_staleness_s, max_priority, .. } = summary;
        let staleness = max_staleness_s.map_or_else(|| "any".to_owned(), |limit| format!("{limit} s"));
        table.add_row([tenant, display_name, places(&regions), staleness, max_priority, quotas]);
    }

    terminal::line(table)
}
