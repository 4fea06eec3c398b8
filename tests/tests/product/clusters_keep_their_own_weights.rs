//! A cluster of one test cannot delete the model that all tests use. Nodes evict unused weights when the disk is nearly full.

use anyhow::Result;
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::model_file;
use helixflow_tests::program::stdout_of;

#[test]
fn pruning_all_weights_leaves_the_default_model() -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--coordinators=1", "--nodes=1"])?;
    stdout_of(cluster.run(&["weights", "prune", "--all"])?)?;
    assert!(model_file()?.is_file());
    Ok(())
}
