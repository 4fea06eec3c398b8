//! `helixflow model blocks` and `helixflow model unblock`: the requests that are refused because they have crashed engines.

use helixflow_proto::v1::RequestBlock;
use serde_json::{Value, json};

use crate::context::endpoint::Target;
use crate::output::{terminal, time};

pub(super) fn list(as_json: bool, target: &Target) -> anyhow::Result<()> {
    let connection = target.open()?;
    let blocks = connection.wait(connection.client.blocks())?;

    if as_json {
        let blocks: Vec<Value> = blocks.iter().map(to_json).collect();
        return terminal::line(serde_json::to_string_pretty(&blocks)?);
    }

    if blocks.is_empty() {
        terminal::message("no request is blocked");
        return Ok(());
    }

    let mut table = terminal::table(&["id", "tenant", "model", "version", "until"]);
    for block in &blocks {
        table.add_row([&block.id, &block.tenant, &block.model, &block.version, &end_of(block)]);
    }

    terminal::line(table.trim_fmt())
}

pub(super) fn lift(ids: Vec<String>, target: &Target) -> anyhow::Result<()> {
    let connection = target.open()?;
    let lifted = connection.wait(connection.client.lift_blocks(ids))?;
    if lifted.is_empty() {
        terminal::message("no request is blocked");
    }

    for RequestBlock { id, tenant, model, .. } in lifted {
        terminal::line(format_args!("lifted the block {id}: {model} takes that request of {tenant} again"))?;
    }

    Ok(())
}

fn end_of(block: &RequestBlock) -> String {
    time::format(i64::try_from(block.until_unix_ms).unwrap_or_default())
}

fn to_json(block: &RequestBlock) -> Value {
    json!({
        "id": block.id,
        "tenant": block.tenant,
        "model": block.model,
        "version": block.version,
        "until": end_of(block),
    })
}
