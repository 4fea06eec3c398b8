//! `helixflow tenant export` and `erase`: export or erase all data of a tenant.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::ensure;
use helixflow_model::TenantId;
use helixflow_proto::v1::{FindTenantRequest, Finding, RecordKind};
use ring::digest::{SHA256, digest};
use serde::Serialize;
use serde_json::json;

use crate::commands::records;
use crate::context::endpoint::Target;
use crate::output::progress::Progress;
use crate::output::terminal;

/// Arguments of `tenant erase`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The exit code is 1 if a storage location is unreachable or still holds data: repeat the command. It is \
        also 1 for a tenant that has never existed."
)]
pub(crate) struct EraseArgs {
    /// Tenant name; may be a tenant that was already removed
    tenant: TenantId,
    /// Show the tenant's data in each storage location, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
    /// Print JSON; its keys are stable
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

/// The findings of one place together.
#[derive(Debug, Default, Serialize)]
struct Place {
    place: String,
    erased: u64,
    found: u64,
    problem: Option<String>,
    note: Option<String>,
}

/// Prints one JSON document. Its lists are printed as they arrive.
pub(super) fn export(tenant: &TenantId, target: &Target) -> anyhow::Result<ExitCode> {
    let connection = target.open()?;
    let known = connection
        .wait(connection.client.tenants())?
        .into_iter()
        .find(|listed| listed.tenant == tenant.as_str());
    if known.is_none() {
        terminal::message(format_args!(
            "helixflow: {tenant} is not in `helixflow tenant list`, so it has no settings and no keys"
        ));
    }

    let keys =
        connection.wait(connection.client.keys())?.into_iter().filter(|key| key.tenant == tenant.as_str());
    let keys: Vec<_> =
        keys.map(|key| json!({ "id": key.id, "expires_unix_ms": key.expires_unix_ms })).collect();

    let mut people = connection.wait(connection.client.people())?;
    people.retain(|person| person.tenant == tenant.as_str());

    let request = FindTenantRequest { tenant: tenant.to_string(), export_answers: true };
    let mut findings = connection.wait(connection.client.find_tenant(request))?;
    let settings = json!(known.map(super::to_json));
    let keys = json!(keys);
    let people = json!(people);
    terminal::write(format_args!(
        "{{\"settings\":{settings},\n\"api_keys\":{keys},\n\"people\":{people},\n\"cached_answers\":["
    ))?;

    let mut separator = "";
    let mut is_complete = true;
    let mut responses = Vec::new();

    // The batches come last.
    let mut before_batches = Some("],\n\"batches\":[");
    while let Some(Finding { place, problem, section, mut documents, .. }) =
        connection.wait(findings.next())?
    {
        if !problem.is_empty() {
            terminal::message(format_args!("helixflow: answers may be missing: {place}: {problem}"));
            is_complete = false;
        }

        if section == "stored_responses" {
            responses.append(&mut documents);
        }

        if section == "batches" {
            separator = before_batches.take().unwrap_or(separator);
        }

        for document in documents {
            terminal::write(format_args!("{}\n{document}", std::mem::replace(&mut separator, ",")))?;
        }
    }

    terminal::write(before_batches.unwrap_or_default())?;
    terminal::write(format_args!("],\n\"stored_responses\":[{}]", responses.join(",\n")))?;

    for (name, kind) in [("usage", RecordKind::Usage), ("audit", RecordKind::Audit)] {
        terminal::write(format_args!(",\"{name}\":"))?;
        is_complete &= records::print_all_of(tenant, kind, target)? == ExitCode::SUCCESS;
    }

    terminal::line("}")?;
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

pub(super) fn erase(args: &EraseArgs) -> anyhow::Result<ExitCode> {
    let EraseArgs { tenant, dry_run, yes, .. } = args;
    if !dry_run && !yes {
        terminal::message(format_args!(
            "This removes {tenant} and its keys, also from the backups, and its names from all records. Nothing can undo it."
        ));
        ensure!(terminal::confirm(tenant.as_str())?, "not confirmed; nothing was changed");
    }

    let is_known = check_existed(args)?;
    let places = visit_places(args, *dry_run)?;
    let is_done = places.iter().all(|place| place.problem.is_none() && (*dry_run || place.found == 0));
    if args.json {
        terminal::line(serde_json::to_string_pretty(&json!({ "complete": is_done, "places": places }))?)?;
    } else {
        show(&places, *dry_run)?;
    }

    match (is_done, dry_run) {
        (true, true) => {}
        (true, false) if !is_known && places.iter().all(|place| place.erased == 0) => {
            terminal::message(format_args!("no data of {tenant} was found, so nothing was erased"));
        }
        (true, false) => {
            let has_notes = places.iter().any(|place| place.note.is_some());
            let proof = if has_notes {
                "but see the remarks"
            } else {
                "and no storage location holds any of its data"
            };
            terminal::message(format_args!("{tenant} is erased, {proof}"));
        }
        (false, true) => anyhow::bail!("some storage locations were not searched"),
        (false, false) => anyhow::bail!(
            "{tenant} is removed, but not erased everywhere: follow the remarks, and run the command again"
        ),
    }

    Ok(ExitCode::SUCCESS)
}

/// Refuses a name that is probably mistyped: one without settings, data or an earlier erasure. Returns whether the tenant is listed.
fn check_existed(args: &EraseArgs) -> anyhow::Result<bool> {
    let connection = args.target.open()?;
    let name = args.tenant.as_str();
    let tenants = connection.wait(connection.client.tenants())?;
    let is_listed = tenants.iter().any(|listed| listed.tenant == name);
    let may_have_data = |place: &Place| place.found > 0 || place.problem.is_some() || place.note.is_some();
    if is_listed
        || args.dry_run
        || visit_places(args, true).map_or(true, |places| places.iter().any(may_have_data))
    {
        return Ok(is_listed);
    }

    let hash = hex::encode(digest(&SHA256, name.as_bytes()));
    let mut was_erased = false;
    records::visit_actions(&args.target, |action| {
        was_erased |= action.operation == "EraseTenant" && action.details.contains(&hash);
    })?;

    let letters = |name: &str| name.to_lowercase().replace(|c: char| !c.is_alphanumeric(), "");
    let hint = match tenants.iter().find(|listed| letters(&listed.tenant) == letters(name)) {
        Some(similar) => format!("did you mean {}?", similar.tenant),
        None => "`helixflow tenant list` shows the tenants".to_owned(),
    };
    ensure!(was_erased, "no tenant {name} is known, and nothing was erased: {hint}");

    Ok(false)
}

fn visit_places(EraseArgs { tenant, target, .. }: &EraseArgs, dry_run: bool) -> anyhow::Result<Vec<Place>> {
    let title = if dry_run { "searching" } else { "erasing" };
    let connection = target.open()?;
    let _progress = Progress::new(title, "{spinner} {prefix} {elapsed}");
    let mut findings = if dry_run {
        let request = FindTenantRequest { tenant: tenant.to_string(), export_answers: false };
        connection.wait(connection.client.find_tenant(request))?
    } else {
        connection.wait(connection.client.erase_tenant(tenant.as_str()))?
    };

    let mut places = BTreeMap::<String, Place>::new();
    loop {
        let Finding { place, erased, found, problem, note, .. } = match connection.wait(findings.next()) {
            Ok(Some(finding)) => finding,
            Ok(None) => break,
            // They tell more than the error that follows them.
            Err(_) if !dry_run && places.values().any(|place| place.problem.is_some() || place.found > 0) => {
                break;
            }
            Err(error) => return Err(error.into()),
        };

        let all = places.entry(place.clone()).or_insert(Place { place, ..Place::default() });
        all.erased += erased;
        all.found += found;
        all.problem = all.problem.take().or((!problem.is_empty()).then_some(problem));
        all.note = all.note.take().or((!note.is_empty()).then_some(note));
    }

    Ok(places.into_values().collect())
}

fn show(places: &[Place], is_dry_run: bool) -> anyhow::Result<()> {
    let columns: &[&str] =
        if is_dry_run { &["place", "found", "remark"] } else { &["place", "erased", "left", "remark"] };
    let mut table = terminal::table(columns);
    for Place { place, erased, found, problem, note } in places {
        let found = if problem.is_some() { "unknown".to_owned() } else { found.to_string() };
        let remark = problem.as_ref().or(note.as_ref()).cloned().unwrap_or_default();
        let cells =
            [Some(place.clone()), (!is_dry_run).then(|| erased.to_string()), Some(found), Some(remark)];
        table.add_row(cells.into_iter().flatten());
    }

    terminal::line(table)
}
