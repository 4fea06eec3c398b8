//! Keeps the firewall in line with the node's engines, and lists those that talk to other machines.
//!
//! The firewall and the list go by the engines' folders, which also have the engines that sleep, that are being stopped, or that no shard has adopted yet.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use helixflow_control::StandbyOrders;
use helixflow_proto::v1::NetworkedEngine;
use tokio::sync::watch;
use tokio::time::sleep;

use super::engines::AttachedEngines;
use super::record::EngineRecord;
use super::spawn::Start;
use crate::attached::firewall::Protection;
use crate::attached::process::folder::EngineFolder;
use crate::background;

/// How often the firewall looks for engines that have ended or woken. TCP repeats a connection attempt that comes before that.
const FIREWALL_INTERVAL: Duration = Duration::from_secs(2);

/// Returns why an engine has ports on the network; `None` if all of them are on loopback.
fn network_purpose(record: &EngineRecord) -> Option<&'static str> {
    let shape = record.spec.shape();

    if record.config.flags(&record.spec).reaches_other_machines() {
        Some("own_flags")
    } else if record.transfer_address.is_some() {
        Some("prefill")
    } else if shape.is_group() {
        Some("group")
    } else if record.offload.as_ref().is_some_and(|tiers| tiers.pulls.is_some()) {
        Some("pulls")
    } else if shape.data > 1 || record.config.kind().package == Some("sglang") {
        // These workers meet at PyTorch's store, which listens on all interfaces whatever address it is given.
        Some("rendezvous")
    } else {
        None
    }
}

/// Whether `host:port` is on this machine.
fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

impl AttachedEngines {
    /// Closes the ports of an engine that is about to start, if the firewall is on.
    pub(super) async fn protect(
        &self,
        start: &Start<'_>,
        folder_name: &str,
    ) -> io::Result<Option<Protection>> {
        if !self.node.engine_firewall {
            return Ok(None);
        }

        // Behind the firewall, such an engine would hang after loading its weights.
        if start.config.flags(start.shard.spec).reaches_other_machines() {
            tracing::warn!(
                model = %start.shard.spec.id,
                "the engine's own flags lead to machines that the cluster does not know, so its ports stay open"
            );
            return Ok(None);
        }

        let members = start.assignment.replica.group.as_ref().map_or(&[][..], |group| &group.members);
        self.firewall.protect(&self.node, folder_name, members).await.map(Some)
    }

    /// Follows the engines and their peers for as long as it is polled.
    pub(super) async fn keep_firewall(&self, mut orders: watch::Receiver<StandbyOrders>) {
        let mut last_error = None;

        while self.firewall.is_in_use() {
            let peers = orders.borrow_and_update().engine_peers.clone();
            let replicas = async {
                let records = self.read_records().await?.into_iter();
                Some(
                    records
                        .map(|(name, record)| (name, record.map(|record| record.shard.fence().replica)))
                        .collect(),
                )
            };

            let error = self.firewall.follow(replicas, &peers).await.err().map(|error| error.to_string());
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                tracing::error!(error, "the engines' firewall cannot be updated");
            }
            last_error = error;

            tokio::select! {
                () = sleep(FIREWALL_INTERVAL) => {}
                () = self.firewall.changed.notified() => {}
                Ok(()) = orders.changed() => {}
            }
        }
    }

    /// Returns the engines that have ports on the network, or are called over it.
    pub(crate) async fn networked_engines(&self) -> Option<Vec<NetworkedEngine>> {
        let mut engines = Vec::new();

        for (name, record) in self.read_records().await? {
            let Some(record) = record else { continue };
            let Some(purpose) = network_purpose(&record) else { continue };

            engines.push(NetworkedEngine {
                model: record.spec.id.to_string(),
                purpose: purpose.to_owned(),
                is_behind_firewall: self.firewall.protects(&name).await,
            });
        }

        for engine in &self.node.engines {
            if engine.address.as_deref().is_some_and(|address| !is_loopback(address)) {
                let model = format!("the engine {}", engine.name);
                engines.push(NetworkedEngine {
                    model,
                    purpose: "external".to_owned(),
                    is_behind_firewall: false,
                });
            }
        }

        Some(engines)
    }

    /// Returns the record in each engine's folder, by the folder's name. An engine that is being stopped has none.
    async fn read_records(&self) -> Option<BTreeMap<String, Option<EngineRecord>>> {
        let data_dir = self.node.data_dir.clone();
        let read = |folder: EngineFolder| (folder.name(), folder.read_record().ok());

        background::run(move || EngineFolder::list(&data_dir).into_iter().map(read).collect()).await
    }
}
