//! The clients that `make sdk` generates from docs/openapi.json work: each lists the models, chats, requests JSON output,
//! and calls the Anthropic Messages API.

use std::process::Command;

use anyhow::{Context, Result};
use helixflow_tests::program::stdout_of;
use helixflow_tests::shared_cluster::READ_ONLY_CLUSTER;
use helixflow_tests::workspace_root;

/// What each program of `tests/sdk` prints.
const EXPECTED: &str = r#"smollm2-135m-instruct
The sky is a beautiful shade of blue. It's a
"blue"
The sky is a beautiful shade of blue. It's a
"#;

fn check(language: &str) -> Result<()> {
    let api = READ_ONLY_CLUSTER
        .get()?
        .process("coordinator-1")?
        .api
        .context("the coordinator has no HTTP interface")?;

    let program = workspace_root().join("tests/sdk/ask.sh");
    // Some of the clients would wait forever for an answer.
    let printed =
        stdout_of(Command::new("timeout").arg("300").arg(program).args([language, &api]).output()?)?;
    assert_eq!(printed, EXPECTED);

    Ok(())
}

#[test]
#[ignore = "needs the generated client: make verify-sdk"]
fn the_client_for_python_works() -> Result<()> {
    check("python")
}

#[test]
#[ignore = "needs the generated client: make verify-sdk"]
fn the_client_for_typescript_works() -> Result<()> {
    check("typescript")
}

#[test]
#[ignore = "needs the generated client: make verify-sdk"]
fn the_client_for_go_works() -> Result<()> {
    check("go")
}

#[test]
#[ignore = "needs the generated client: make verify-sdk"]
fn the_client_for_java_works() -> Result<()> {
    check("java")
}
