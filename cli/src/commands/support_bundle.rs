//! `helixflow support-bundle`: writes one archive with what a bug report needs, without keys and prompts.

use std::collections::BTreeMap;
use std::io::{Cursor, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::ValueHint;
use futures::{StreamExt, stream};
use helixflow_client::{Client, ClientError, ClientOptions};
use helixflow_env::config::expand_path;
use helixflow_env::secrets::{mask_text, mask_values};
use helixflow_env::{Disk, Env};
use helixflow_model::Recipe;
use helixflow_proto::shown::{ShownNode, ShownStatus};
use helixflow_proto::v1::{LogBatch, ProcessDescription, ReadLogsRequest};
use serde_json::{Value, json};
use tokio::time::timeout;
use zip::ZipWriter;
use zip::write::SimpleFileOptions;

use crate::commands::deployment::{self};
use crate::commands::events;
use crate::context::endpoint::{ClusterConnection, Target};
use crate::context::reports;
use crate::output::terminal;

/// The time limit of a call. A bundle is mostly wanted when something hangs.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
const NODES_AT_ONCE: usize = 16;
const LOG_LINES: u32 = 10_000;
const PROMPTS: &str = "the engine logs are complete, and may quote the prompts and answers of your users";

/// Options of `support-bundle`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The archive has the names of hosts, models and tenants. The exit code is 1 if the cluster does not answer."
)]
pub(crate) struct Args {
    /// The archive [default: helixflow-support-TIME.zip]
    #[arg(short, long, value_name = "FILE.zip", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    output: Option<PathBuf>,
    /// Also include what engines have logged since their first request, which may quote prompts
    #[arg(long)]
    full_logs: bool,
    /// Print the contents as JSON; its keys are stable
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

/// The files of an archive, and what it lacks.
struct Bundle {
    /// The description and the text of each file, by its path.
    files: BTreeMap<String, (&'static str, String)>,
    missing: Vec<String>,
    versions: BTreeMap<String, Value>,
    /// The archive. A GPU's recording has megabytes of text, so it goes there at once.
    archive: ZipWriter<Cursor<Vec<u8>>>,
    /// The paths of the recordings in the archive.
    recordings: Vec<String>,
}

impl Default for Bundle {
    fn default() -> Self {
        Self {
            files: BTreeMap::new(),
            missing: Vec::new(),
            versions: BTreeMap::new(),
            archive: ZipWriter::new(Cursor::new(Vec::new())),
            recordings: Vec::new(),
        }
    }
}

fn add_file(archive: &mut ZipWriter<Cursor<Vec<u8>>>, path: &str, text: &str) -> anyhow::Result<()> {
    archive.start_file(format!("helixflow-support/{path}"), SimpleFileOptions::default())?;
    Ok(archive.write_all(text.as_bytes())?)
}

async fn call<T>(work: impl Future<Output = Result<T, ClientError>>) -> anyhow::Result<T> {
    Ok(timeout(CALL_TIMEOUT, work).await.context("there was no answer")??)
}

impl Bundle {
    /// Returns the value, or notes why the bundle lacks it.
    fn found<T>(&mut self, what: &str, outcome: anyhow::Result<T>) -> Option<T> {
        outcome.inspect_err(|error| self.missing.push(mask_text(&format!("{what}: {error:#}")))).ok()
    }

    fn add_json(&mut self, path: &str, description: &'static str, value: anyhow::Result<Value>) {
        if let Some(mut value) = self.found(path, value) {
            mask_values(&mut value);
            self.files.insert(path.to_owned(), (description, format!("{value:#}\n")));
        }
    }

    fn add_process(&mut self, name: &str, found: anyhow::Result<ProcessDescription>) {
        if let Some(ProcessDescription { versions, configuration }) = self.found(name, found) {
            self.versions.insert(name.to_owned(), json!(versions));
            self.files.insert(
                format!("configurations/{name}.toml"),
                ("the configuration, without secrets", configuration),
            );
        }
    }

    fn add_logs(&mut self, node: &str, batches: anyhow::Result<Vec<LogBatch>>) {
        let what = format!("the engine logs of {node}");
        for LogBatch { file, lines, warning, is_before_requests, .. } in
            self.found(&what, batches).unwrap_or_default()
        {
            if !warning.is_empty() {
                self.missing.push(format!("{what}: {warning}"));
            } else {
                let (folder, description) = match is_before_requests {
                    true => ("starts", "the engine's last two starts, each up to its first request"),
                    false => ("logs", "the end of the engine's log, which may quote prompts"),
                };
                let path = format!("{folder}/{node}/{}", file.replace(['/', '\\'], "_"));
                self.files.insert(path, (description, mask_text(&(lines.join("\n") + "\n"))));
            }
        }
    }

    async fn add_recordings(&mut self, client: &Client, node: &ShownNode) {
        for gpu in &node.gpus {
            let path = format!("readings/node-{}/{}.jsonl", node.id, gpu.id.replace(['/', '\\'], "_"));
            let recording = call(client.gpu_recording(node.id, &gpu.id)).await;
            let added = recording.and_then(|text| add_file(&mut self.archive, &path, &text));

            // A node that does not answer would cost the time limit for each GPU.
            if self.found(&format!("the readings of node-{}", node.id), added).is_none() {
                return;
            }
            self.recordings.push(path);
        }
    }

    /// Returns whether the cluster has answered.
    async fn add_cluster(&mut self, connection: &ClusterConnection, args: &Args) -> bool {
        let client = &connection.client;
        let Some(status) = self.found("the cluster", call(client.status()).await).map(ShownStatus::from)
        else {
            return false;
        };

        self.add_json("status.json", "coordinators, nodes, replicas and problems", Ok(json!(status)));
        let gpus = status.nodes.iter().map(|node| (format!("node-{}", node.id), json!(node.gpus)));
        self.add_json("gpus.json", "each GPU with its readings, limits and faults", Ok(gpus.collect()));

        let events =
            call(client.events(0)).await.map(|found| found.events.iter().map(events::to_json).collect());
        self.add_json("events.json", "what the cluster did, and why", events);

        let export =
            timeout(CALL_TIMEOUT, deployment::exported(client, true)).await.context("there was no answer");
        self.add_json(
            "deployments.json",
            "the deployments and power budgets",
            export.and_then(|text| Ok(serde_json::from_str(&text?)?)),
        );

        let recipes = call(client.recipes())
            .await
            .map(|all| all.into_iter().map(|(name, recipe)| (name, json!(Recipe::from(recipe)))).collect());
        self.add_json("recipes.json", "the recipes that admins have added", recipes);

        for coordinator in &status.coordinators {
            let describe = async {
                call(
                    connection
                        .client_of(coordinator.grpc.clone(), ClientOptions::default())?
                        .describe_process(None),
                )
                .await
            };
            self.add_process(&format!("coordinator-{}", coordinator.id), describe.await);
        }

        let visit = async |node: u64| {
            (
                node,
                call(client.describe_process(Some(node))).await,
                call(logs(client, node, args.full_logs)).await,
            )
        };

        let mut nodes =
            stream::iter(status.nodes.iter().map(|node| node.id)).map(visit).buffered(NODES_AT_ONCE);
        let mut answering = Vec::new();
        while let Some((node, description, batches)) = nodes.next().await {
            answering.extend(description.is_ok().then_some(node));
            self.add_process(&format!("node-{node}"), description);
            self.add_logs(&format!("node-{node}"), batches);
        }

        for node in status.nodes.iter().filter(|node| answering.contains(&node.id)) {
            self.add_recordings(client, node).await;
        }

        true
    }

    fn add_reports(&mut self, disk: &dyn Disk) {
        let files = reports::folder().and_then(|folder| disk.list(&folder).ok()).unwrap_or_default();
        if files.is_empty() {
            self.missing.push(
                "reports: `helixflow model test` and `helixflow bench` have not run on this machine"
                    .to_owned(),
            );
        }

        for file in files.iter().filter(|file| file.extension().is_some_and(|extension| extension == "json"))
        {
            let report =
                disk.read(file).map_err(Into::into).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
            let path = format!("reports/{}", file.file_name().unwrap_or_default().display());
            self.add_json(&path, "the latest test or benchmark of a model from this machine", report);
        }
    }

    fn contents(&self, has_prompts: bool) -> String {
        let mut table = terminal::table(&["file", "content"]);
        table.add_rows(
            self.files
                .iter()
                .map(|(path, (description, _))| [terminal::escape(path), (*description).to_owned()]),
        );
        if !self.recordings.is_empty() {
            table.add_row([
                "readings/",
                "each GPU's readings of the last ten minutes, with its node's decisions",
            ]);
        }

        let missing = self.missing.iter().map(|text| format!("not included: {}", terminal::escape(text)));
        let lines = [table.trim_fmt()]
            .into_iter()
            .chain(missing)
            .chain(has_prompts.then(|| format!("warning: {PROMPTS}")));
        lines.collect::<Vec<_>>().join("\n") + "\n"
    }

    fn write(&mut self, disk: &dyn Disk, path: &Path, contents: &str) -> anyhow::Result<()> {
        let mut archive = std::mem::replace(&mut self.archive, ZipWriter::new(Cursor::new(Vec::new())));
        add_file(&mut archive, "CONTENTS.txt", contents)?;
        for (path, (_, text)) in &self.files {
            add_file(&mut archive, path, text)?;
        }

        Ok(disk.write_durably(path, &archive.finish()?.into_inner())?)
    }
}

async fn logs(client: &Client, node: u64, is_full: bool) -> Result<Vec<LogBatch>, ClientError> {
    let mut batches = Vec::new();
    for before_requests in [true, false].into_iter().take(1 + usize::from(is_full)) {
        let request =
            ReadLogsRequest { node: Some(node), tail: LOG_LINES, before_requests, ..Default::default() };
        let mut stream = client.logs(request).await?;
        while let Some(batch) = stream.next().await? {
            batches.push(batch);
        }
    }

    batches.dedup();
    Ok(batches)
}

pub(crate) fn run(args: &Args, version: &str) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let mut bundle = Bundle::default();
    let now = jiff::Timestamp::from_millisecond(env.wall_clock.now_unix_ms())?;
    let path = args
        .output
        .clone()
        .unwrap_or_else(|| now.strftime("helixflow-support-%Y%m%d-%H%M%S.zip").to_string().into());
    ensure!(!path.is_dir(), "{} is a folder: name a file in it", path.display());

    bundle.versions.insert(
        "command".to_owned(),
        json!({ "helixflow": version, "architecture": std::env::consts::ARCH }),
    );

    let connection = bundle.found("the cluster", args.target.open());
    let has_answered =
        connection.is_some_and(|connection| connection.wait(bundle.add_cluster(&connection, args)));
    bundle.add_reports(env.disk.as_ref());
    bundle.add_json(
        "versions.json",
        "HelixFlow, engines, drivers and operating systems",
        Ok(json!(bundle.versions)),
    );

    let contents = bundle.contents(args.full_logs);
    bundle
        .write(env.disk.as_ref(), &path, &contents)
        .with_context(|| format!("writing {}", path.display()))?;

    if args.json {
        let files: Vec<_> = bundle.files.keys().chain(&bundle.recordings).collect();
        terminal::line(format_args!(
            "{:#}",
            json!({ "archive": path.to_string_lossy(), "files": files, "missing": bundle.missing })
        ))?;
    } else {
        terminal::line(format_args!(
            "{}Wrote {}. Read it before you share it.",
            bundle.contents(false),
            path.display()
        ))?;
    }

    if args.full_logs {
        terminal::message(format_args!("warning: {PROMPTS}"));
    }

    Ok(ExitCode::from(u8::from(!has_answered)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_log_cannot_leave_its_folder() {
        let batch = LogBatch { file: "../a.log".to_owned(), ..Default::default() };

        let mut bundle = Bundle::default();
        bundle.add_logs("node-1", Ok(vec![batch]));

        assert_eq!(Vec::from_iter(bundle.files.keys()), ["logs/node-1/.._a.log"]);
    }
}
