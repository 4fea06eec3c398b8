//! Puts the proxy in front of the ports of a running cluster.
#![expect(clippy::disallowed_methods, reason = "a test changes real processes")]

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;

use anyhow::{Context, Result};
use helixflow_env::Env;
use helixflow_env::net::pick_free_ports;
use serde_json::Value;
use toml::Table;

use super::FaultProxy;
use crate::cluster::{ClusterProcess, TestCluster};

impl FaultProxy {
    /// Starts a proxy before every gRPC and Raft port of a cluster, and restarts the processes so that they call each other
    /// through it. `change` may change their configurations further. Clients and commands still call them directly.
    ///
    /// # Errors
    /// When a configuration cannot be changed, or a process does not come back.
    pub fn between(cluster: &TestCluster, change: impl Fn(&mut Table)) -> Result<Self> {
        let proxy = Self::start()?;
        let mut addresses = BTreeMap::new();

        // The coordinators are the first, so nodes find their new addresses.
        let processes = cluster.record()?.processes;
        for process in &processes {
            let path = cluster.data_dir().join(&process.id).join("config.toml");
            let mut config: Table = toml::from_str(&fs::read_to_string(&path)?)?;
            proxy.put_before(&process.id, &mut config, &mut addresses)?;
            change(&mut config);
            fs::write(&path, toml::to_string(&config)?)?;
        }

        let (coordinators, nodes) =
            processes.iter().partition::<Vec<_>, _>(|process| process.role == "coordinator");

        // A majority has to know the address of each one.
        for coordinator in coordinators {
            restart(cluster, &[coordinator], &addresses)?;
        }

        restart(cluster, &nodes, &addresses)?;
        Ok(proxy)
    }

    /// Opens a port for each one in a configuration and advertises it instead.
    fn put_before(
        &self,
        process: &str,
        config: &mut Table,
        addresses: &mut BTreeMap<String, String>,
    ) -> Result<()> {
        for key in ["grpc", "raft"] {
            let Some(port) = config.get_mut(key).and_then(toml::Value::as_table_mut) else { continue };
            let listen = port.get("listen").and_then(toml::Value::as_str).context("a port")?.to_owned();
            let mut target: SocketAddr = listen.parse()?;
            if key == "raft" {
                // The leader would keep its connections to the former port.
                target = *pick_free_ports(&Env::real(), 1)?.first().context("a free port")?;
                port.insert("listen".to_owned(), target.to_string().into());
            }

            let address = self.open_port(process, target)?.to_string();
            port.insert("advertise".to_owned(), address.clone().into());
            addresses.insert(listen, address);
        }

        for coordinator in
            config.get_mut("coordinators").and_then(toml::Value::as_array_mut).into_iter().flatten()
        {
            let address =
                coordinator.as_str().and_then(|original| addresses.get(original)).context("a coordinator")?;
            *coordinator = address.clone().into();
        }

        Ok(())
    }
}

/// Restarts processes, and waits until the cluster has their new addresses.
fn restart(
    cluster: &TestCluster,
    processes: &[&ClusterProcess],
    addresses: &BTreeMap<String, String>,
) -> Result<()> {
    processes.iter().try_for_each(|process| cluster.terminate(&process.id))?;
    cluster.wait_for("the cluster to call through the proxy", |cluster| {
        cluster.status().is_ok_and(|status| {
            let members =
                ["coordinators", "nodes"].iter().filter_map(|kind| status[kind].as_array()).flatten();
            let known: Vec<&str> = members.filter_map(|member| member["grpc"].as_str()).collect();
            let is_known = |process: &&ClusterProcess| known.contains(&addresses[&process.grpc].as_str());
            status["leader"].is_u64() && processes.iter().all(is_known) && are_replicas_ready(&status)
        })
    })
}

fn are_replicas_ready(status: &Value) -> bool {
    let mut nodes = status["nodes"].as_array().into_iter().flatten();
    nodes.all(|node| {
        node["replicas"].as_array().is_some_and(|all| all.iter().all(|replica| replica["phase"] == "ready"))
    })
}
