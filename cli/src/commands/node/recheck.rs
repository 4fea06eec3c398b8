//! `helixflow node recheck`: has a node read the health of its GPUs again, which returns repaired ones to service.

use std::process::ExitCode;

use anyhow::Context;
use helixflow_model::{GpuReport, SchedulingState};
use helixflow_proto::shown::{ShownNode, ShownStatus};
use serde::Serialize;

use crate::context::endpoint::Target;
use crate::context::subject::parse_node;
use crate::output::terminal::{self, escape};

/// Options of `recheck`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The node forgets the faults that only it remembers, so reset or repair the GPU first. The exit code is 1 if a GPU stays restricted."
)]
pub(crate) struct Args {
    /// The node, as shown by `helixflow status`: node-3, or 3
    #[arg(value_name = "NODE", value_parser = parse_node)]
    node: u64,
    /// Only this GPU, by its id or by its number in `helixflow status` [default: all of the node]
    #[arg(long, value_name = "GPU")]
    gpu: Option<String>,
    /// Print JSON; its keys are stable
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

/// One GPU after the recheck.
#[derive(Serialize)]
struct Rechecked {
    number: Option<usize>,
    id: String,
    /// The scheduling state; `None` if the GPU could not be read.
    duty: Option<SchedulingState>,
    cause: Option<String>,
    next_step: Option<String>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let connection = args.target.open()?;
    let name = format!("node-{}", args.node);

    let status = ShownStatus::from(connection.wait(connection.client.status())?);
    let node = status.nodes.iter().find(|node| node.id == args.node);
    let node = node.with_context(|| format!("there is no {name}: `helixflow status` lists the nodes"))?;
    let gpu = args.gpu.as_deref().map(|gpu| find_gpu(node, gpu)).transpose()?;

    let response = connection.wait(connection.client.recheck_gpus(args.node, gpu))?;

    let number = |id: &str| node.gpus.iter().position(|gpu| gpu.id == id);
    let mut gpus = Vec::new();
    for report in response.gpus {
        let GpuReport { info, assessment, .. } = report.try_into()?;
        gpus.push(Rechecked {
            number: number(info.gpu.as_str()),
            id: info.gpu.to_string(),
            duty: Some(assessment.scheduling),
            cause: assessment.finding.map(|finding| finding.to_string()),
            next_step: assessment.finding.map(|finding| finding.next_step(&name, &info.gpu)),
        });
    }

    for id in response.unreadable {
        let cause = Some("it cannot be read, so nothing has changed".to_owned());
        let next_step = Some("read `journalctl -k` on its machine, and reboot that".to_owned());
        gpus.push(Rechecked { number: number(&id), id, duty: None, cause, next_step });
    }
    gpus.sort_by_key(|gpu| gpu.number);

    if args.json {
        terminal::line(serde_json::to_string_pretty(&gpus)?)?;
    } else {
        print(&gpus)?;
    }

    let are_in_service = gpus.iter().all(|gpu| gpu.duty == Some(SchedulingState::Active));
    Ok(if are_in_service { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the id of the GPU with this id or number.
fn find_gpu(node: &ShownNode, wanted: &str) -> anyhow::Result<String> {
    let by_id = node.gpus.iter().find(|gpu| gpu.id == wanted);
    let by_number = wanted.parse().ok().and_then(|number: usize| node.gpus.get(number));

    let gpu = by_id.or(by_number).with_context(|| {
        format!("node-{} has no GPU {}: `helixflow top` lists its GPUs", node.id, escape(wanted))
    })?;
    Ok(gpu.id.clone())
}

fn print(gpus: &[Rechecked]) -> anyhow::Result<()> {
    let mut table = terminal::table(&["GPU", "id", "state", "cause"]);
    for gpu in gpus {
        table.add_row([
            gpu.number.map(|number| number.to_string()).unwrap_or_default(),
            escape(&gpu.id),
            gpu.duty.map_or("unknown", SchedulingState::as_str).to_owned(),
            gpu.cause.clone().unwrap_or_default(),
        ]);
    }
    terminal::line(table.trim_fmt())?;

    for gpu in gpus {
        if let Some(next_step) = &gpu.next_step {
            terminal::line(format_args!("Next step for {}: {next_step}", escape(&gpu.id)))?;
        }
    }

    Ok(())
}
