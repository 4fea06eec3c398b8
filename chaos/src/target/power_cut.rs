//! The fault `power-cut`: a budget for some regions. The former budgets wait in a file, so that they return even if the experiment is killed.

use std::collections::BTreeMap;
use std::io;

use helixflow_client::{Client, ClientOptions};

use super::LocalCluster;
use super::faults::CALL_TIMEOUT;
use crate::ChaosError;

/// Sets the watts of these regions, and ends every other cut.
pub(super) async fn set_power_cuts(
    cluster: &LocalCluster,
    cuts: &BTreeMap<String, u32>,
) -> Result<(), ChaosError> {
    let disk = &cluster.env().disk;
    let path = cluster.data_dir().join("power-budgets-before.json");
    if cuts.is_empty() && !disk.exists(&path) {
        return Ok(());
    }

    let failed = |source: io::Error| ChaosError::Fault { id: "the power budget".to_owned(), source };
    let client =
        Client::new(cluster.env(), &cluster.endpoints()?, ClientOptions { timeout: Some(CALL_TIMEOUT) })?;
    let present = client.power_budgets().await?;
    let mut before: BTreeMap<String, u32> =
        cuts.keys().map(|region| (region.clone(), present.get(region).copied().unwrap_or(0))).collect();

    if disk.exists(&path) {
        before.append(
            &mut disk.read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)).map_err(failed)?,
        );
    }

    disk.write_durably(&path, serde_json::json!(before).to_string().as_bytes()).map_err(failed)?;
    client.set_power_budgets(before.into_iter().chain(cuts.clone()).collect()).await?;
    if cuts.is_empty() { disk.remove_file(&path).map_err(failed) } else { Ok(()) }
}
