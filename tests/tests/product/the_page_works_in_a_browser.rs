//! A coordinator's web page works in a real browser: keyboard-only, on a phone, in light and dark mode, for admins and
//! clients.
//!
//! `make verify-page` installs what drives the browser; the script `use_page.py` is its visitor.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::program::stdout_of;
use helixflow_tests::workspace_root;

#[test]
#[ignore = "needs Chromium: make verify-page"]
fn visitors_see_the_cluster_and_chat() -> Result<()> {
    let variable =
        |name| std::env::var(name).with_context(|| format!("{name} is not set: use make verify-page"));
    let (python, pictures) =
        (variable("HELIXFLOW_TEST_BROWSER_PYTHON")?, variable("HELIXFLOW_TEST_PICTURES")?);
    let cluster = TestCluster::start(&["--coordinators", "1", "--nodes", "2", "--regions", "a,b"])?;
    let key = stdout_of(cluster.run(&["key", "create", "acme"])?)?;
    let api = cluster.process("coordinator-1")?.api.context("the coordinator has no HTTP interface")?;
    let node = cluster.process("node-1")?.http.context("the node has no HTTP port")?;
    let fleet = TestCluster::start_tiny(&["--coordinators=1", "--nodes=16", "--gpus=8", "--replicas=24"])?;
    let fleet_api = fleet.process("coordinator-1")?.api.context("the coordinator has no HTTP interface")?;
    let script = workspace_root().join("tests/scripts/use_page.py");
    let visit =
        Command::new(python).arg(script).args([&api, &node, key.trim(), &fleet_api, &pictures]).status()?;
    ensure!(visit.success(), "the page does not work: see above");
    Ok(())
}
