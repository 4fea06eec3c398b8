//! `helixflow compliance`: evaluates policies over the evidence of a cluster, and keeps the results as signed reports.

mod evidence;
pub(crate) mod policies;
mod reports;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::ValueHint;
use helixflow_env::Env;
use helixflow_env::config::expand_path;
use serde_json::{Value, json};

use self::evidence::Evidence;
use self::policies::{Policies, PolicyResult, Verdict};
use self::reports::{ReportChain, SigningKey};
use crate::context::endpoint::Target;
use crate::output::{terminal, time};

/// The most violations of one policy that a terminal gets.
const SHOWN_VIOLATIONS: usize = 10;

/// Subcommands of `compliance`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Evaluate the policies against configuration, state, records and backups; the exit code is 1 if a policy fails
    Check(CheckArgs),
    /// Verify that no report in a folder was changed, removed or inserted
    Verify(VerifyArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct CheckArgs {
    /// Examine records since this time: a date or a time in UTC, or an age such as 24h
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = time::parse)]
    since: i64,
    /// Folder with additional policies (*.rego) and a settings.toml; a file overrides the built-in file of the same name
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = expand_path)]
    policies: Option<PathBuf>,
    /// Append a signed report to the chain in this folder
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = expand_path)]
    reports: Option<PathBuf>,
    /// Ed25519 key for signing the report [default: ~/.config/helixflow/report-key.pem, created when missing]
    #[arg(long, value_name = "FILE.pem", requires = "reports", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    key: Option<PathBuf>,
    /// Read the evidence from a report instead of from a cluster
    #[arg(long, value_name = "FILE.json", conflicts_with_all = ["reports", "since"], value_hint = ValueHint::FilePath, value_parser = expand_path)]
    evidence: Option<PathBuf>,
    /// Print the report as JSON; its keys are stable
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
pub(crate) struct VerifyArgs {
    /// The folder with the reports
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = expand_path)]
    reports: PathBuf,
    /// Trusted public keys, as printed by `check` [default: the public key of ~/.config/helixflow/report-key.pem]
    #[arg(long, value_name = "HEX", value_delimiter = ',')]
    public_key: Vec<String>,
    /// SHA-256 of a report that must be in the chain; without it, removal of the newest reports goes undetected
    #[arg(long, value_name = "SHA256")]
    includes: Option<String>,
}

pub(crate) fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Check(args) => check(&args),
        Command::Verify(args) => verify(args),
    }
}

fn check(args: &CheckArgs) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let disk = env.disk.as_ref();
    let policies = Policies::load(disk, args.policies.as_deref())?;
    let open =
        |folder| anyhow::Ok((ReportChain::open(disk, folder)?, SigningKey::open(disk, args.key.clone())?));
    let chain = args.reports.as_deref().map(open).transpose()?;

    let evidence = match &args.evidence {
        Some(report) => Evidence::of_report(disk, report)?,
        None => {
            let previous = chain.as_ref().and_then(|(chain, _)| chain.newest.clone());
            Evidence::collect(&args.target, args.since, previous.unwrap_or_default())?
        }
    };

    let results = policies.evaluate(&evidence)?;
    let passed = results.iter().all(|result| result.verdict != Verdict::Failed);
    let mut report: Value = json!({
        "time": time::format(evidence.cluster.now_unix_ms), "helixflow": env!("CARGO_PKG_VERSION"), "passed": passed,
        "results": results, "policy_sha256": policies.digests, "settings": policies.settings, "evidence": evidence,
    });
    let saved = chain.map(|(chain, key)| chain.append(&mut report, &key)).transpose()?;

    if args.json {
        terminal::line(serde_json::to_string_pretty(&report)?)?;
    } else {
        show(&results)?;
    }

    saved.into_iter().for_each(terminal::message);
    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn show(results: &[PolicyResult]) -> anyhow::Result<()> {
    let mut table = terminal::table(&["policy", "result", "what it demands", "controls"]);
    for PolicyResult { policy, verdict, title, controls, .. } in results {
        table.add_row([policy, verdict.as_str(), title, &controls.join(", ")]);
    }

    terminal::line(table)?;
    for PolicyResult { policy, violations, exemption, .. } in
        results.iter().filter(|result| !result.violations.is_empty())
    {
        let exemption = exemption.as_ref().map(|reason| format!(" (exempt: {reason})"));
        terminal::line(format_args!("\n{policy}{}:", exemption.unwrap_or_default()))?;

        for violation in violations.iter().take(SHOWN_VIOLATIONS) {
            terminal::line(format_args!("  {}", violation.replace(char::is_control, " ")))?;
        }

        if violations.len() > SHOWN_VIOLATIONS {
            terminal::line(format_args!(
                "  and {} more: --json has all",
                violations.len() - SHOWN_VIOLATIONS
            ))?;
        }
    }

    Ok(())
}

fn verify(VerifyArgs { reports, mut public_key, includes }: VerifyArgs) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    if public_key.is_empty() {
        public_key.push(SigningKey::own_public_key(env.disk.as_ref())?);
    }

    let (cluster, digests) = reports::verify(env.disk.as_ref(), &reports, &public_key)?;
    if let Some(wanted) = includes.filter(|wanted| !digests.contains(&wanted.to_lowercase())) {
        anyhow::bail!(
            "no report has the SHA-256 {wanted}: the newest ones were removed, or this is another chain"
        );
    }

    let count = digests.len();
    let newest = digests.last().map_or("", String::as_str);
    terminal::line(format_args!(
        "reports 1 to {count} of the cluster {cluster} are unmodified; the newest has the SHA-256 {newest}"
    ))?;

    Ok(ExitCode::SUCCESS)
}
