//! `helixflow usage` and `helixflow audit`: query the usage records and the audit log.

mod columns;
mod export;
mod offline;

use std::process::ExitCode;

use helixflow_model::TenantId;
use helixflow_proto::v1::{ReadRecordsRequest, RecordEntry, RecordKind};

use self::columns::{ACTIONS, Column, Grouping, REQUESTS, Totals};
use self::export::{Export, Format};
pub(crate) use self::offline::record_offline;
use crate::context::endpoint::{ClusterConnection, Target};
use crate::output::progress::bar;
use crate::output::{terminal, time};

/// Said in the help of both commands.
const INCOMPLETE: &str = "If records may be missing, as when a coordinator does not answer or its disk is full, the remaining \
    records are printed, and the exit code is 1.";

/// Which records to read, and how to print them.
#[derive(Debug, clap::Args)]
#[command(after_help = INCOMPLETE)]
pub(crate) struct Selection {
    /// Only records since this time: a date or a time in UTC, or an age such as 24h
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = time::parse)]
    since: i64,
    /// Only records before this time [default: now]
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    until: Option<i64>,
    /// Only records of this tenant
    #[arg(long)]
    tenant: Option<TenantId>,
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    target: Target,
}

/// Arguments of `usage`.
#[derive(Debug, clap::Args)]
pub(crate) struct UsageArgs {
    /// Fields to group the requests by
    #[arg(long, value_name = "COLUMN", value_enum, value_delimiter = ',', default_value = "tenant,model")]
    by: Vec<Grouping>,
    /// List individual requests instead of totals
    #[arg(long, conflicts_with = "by")]
    requests: bool,
    #[command(flatten)]
    selection: Selection,
}

pub(crate) fn usage(UsageArgs { by, requests, selection }: UsageArgs) -> anyhow::Result<ExitCode> {
    if requests {
        return list(&selection, RecordKind::Usage, REQUESTS);
    }

    let mut totals = Totals::new(by);
    let warnings = Reader::open(&selection, RecordKind::Usage)?.read(true, |records| {
        records.iter().for_each(|record| totals.add(record));
        Ok(())
    })?;

    let mut export = Export::begin(selection.format, totals.columns())?;
    export.add(totals.into_rows())?;
    export.end()?;
    Ok(warn(&warnings))
}

pub(crate) fn audit(selection: &Selection) -> anyhow::Result<ExitCode> {
    list(selection, RecordKind::Audit, ACTIONS)
}

/// Passes each recorded admin action to `visit`, as far as the records can be read.
pub(crate) fn visit_actions(target: &Target, mut visit: impl FnMut(&RecordEntry)) -> anyhow::Result<()> {
    let selection =
        Selection { since: 0, until: None, tenant: None, format: Format::JSON, target: target.clone() };
    let read = Reader::open(&selection, RecordKind::Audit)?.read(false, |actions| {
        actions.iter().for_each(&mut visit);
        Ok(())
    });
    read.map(drop)
}

/// Prints all records of a tenant as a list in JSON.
pub(crate) fn print_all_of(tenant: &TenantId, kind: RecordKind, target: &Target) -> anyhow::Result<ExitCode> {
    let tenant = Some(tenant.clone());
    let target = target.clone();
    let selection = Selection { since: 0, until: None, tenant, format: Format::JSON, target };
    list(&selection, kind, if kind == RecordKind::Usage { REQUESTS } else { ACTIONS })
}

fn list(selection: &Selection, kind: RecordKind, columns: &[Column]) -> anyhow::Result<ExitCode> {
    let reader = Reader::open(selection, kind)?;
    let is_table = selection.format.is_table();
    let columns: Vec<_> = columns.iter().filter(|(_, in_tables, _)| *in_tables || !is_table).collect();
    let mut export = Export::begin(selection.format, columns.iter().map(|(name, ..)| *name).collect())?;
    let row = |record: &RecordEntry| columns.iter().map(|(.., value)| value(record)).collect();
    let warnings = reader.read(is_table, |records| export.add(records.iter().map(row).collect()))?;
    export.end()?;
    Ok(warn(&warnings))
}

/// A read that the cluster has accepted.
struct Reader {
    // Dropped before the runtime that it uses.
    records: helixflow_client::RecordStream,
    connection: ClusterConnection,
    /// The selected tenant; empty for all.
    tenant: String,
}

impl Reader {
    fn open(selection: &Selection, kind: RecordKind) -> anyhow::Result<Self> {
        let Selection { since, until, tenant, target, .. } = selection;
        anyhow::ensure!(
            until.is_none_or(|until| *since < until),
            "--until is not after --since, which is {}",
            time::format(*since)
        );

        let tenant = tenant.as_ref().map(ToString::to_string).unwrap_or_default();
        let request = ReadRecordsRequest {
            kind: kind.into(),
            since_unix_ms: *since,
            until_unix_ms: *until,
            tenant: tenant.clone(),
        };

        let connection = target.open()?;
        Ok(Self { records: connection.wait(connection.client.records(request))?, connection, tenant })
    }

    /// Passes all records on, and returns why some may be missing. They are counted on a terminal that gets nothing else meanwhile.
    fn read(
        mut self,
        shows_count: bool,
        mut take: impl FnMut(&[RecordEntry]) -> anyhow::Result<()>,
    ) -> anyhow::Result<Vec<String>> {
        let count = shows_count.then(|| bar("{human_pos} records"));
        let mut warnings = Vec::new();
        let mut is_empty = true;
        while let Some(batch) = self.connection.wait(self.records.next())? {
            take(&batch.entries)?;
            is_empty &= batch.entries.is_empty();
            count.iter().for_each(|count| count.inc(batch.entries.len() as u64));
            warnings.extend(batch.warnings);
        }

        count.iter().for_each(|count| count.finish_and_clear());
        if is_empty
            && !self.tenant.is_empty()
            && self
                .connection
                .wait(self.connection.client.tenant(&self.tenant))
                .is_ok_and(|tenant| tenant.is_none())
        {
            terminal::message(format_args!(
                "helixflow: {} has no records, and is not in `helixflow tenant list`",
                self.tenant
            ));
        }

        Ok(warnings)
    }
}

fn warn(warnings: &[String]) -> ExitCode {
    warnings
        .iter()
        .for_each(|warning| terminal::message(format_args!("helixflow: records may be missing: {warning}")));
    if warnings.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
