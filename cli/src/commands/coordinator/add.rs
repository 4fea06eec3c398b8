//! `helixflow coordinator add`: shows how far the new member has replicated the log.

use std::process::ExitCode;

use helixflow_client::Client;
use helixflow_proto::v1::AddCoordinatorProgress;

use crate::context::endpoint::Target;
use crate::context::interrupt::Interrupt;
use crate::output::exit_code::INTERRUPTED;
use crate::output::progress::Progress;
use crate::output::terminal;

/// Name, role and replicated log entries.
const TEMPLATE: &str = "{prefix} {msg:8} [{bar:30}] {pos}/{len} entries";

pub(crate) fn run(raft: String, observer: bool, target: &Target) -> anyhow::Result<ExitCode> {
    let connection = target.open()?;
    connection.wait(async {
        let mut interrupt = Interrupt::listen()?;
        tokio::select! {
            done = add_coordinator(&connection.client, raft, observer) => {
                let AddCoordinatorProgress { member, role, .. } = done?;
                let id = member.map_or(0, |member| member.id);
                terminal::line(format_args!("coordinator-{id} is a member ({role})"))?;
                Ok(ExitCode::SUCCESS)
            }
            () = interrupt.requested() => {
                eprintln!("interrupted; run the command again to resume");
                Ok(ExitCode::from(INTERRUPTED))
            }
        }
    })
}

async fn add_coordinator(
    client: &Client,
    raft: String,
    observer: bool,
) -> anyhow::Result<AddCoordinatorProgress> {
    let mut progress = Progress::new(&raft, TEMPLATE);
    let mut addition = client.add_coordinator(raft, observer).await?;
    loop {
        let step = addition.next().await?;
        if step.done {
            return Ok(step);
        }
        progress.show(&step.role, step.matched_index, step.last_index);
    }
}
