//! Writes the configuration files of a local cluster's processes, in the same form as an operator would.

use anyhow::{Context, bail};
use helixflow_env::Env;
use helixflow_env::net::TlsConfig;
use helixflow_model::Bytes;
use helixflow_node::{EngineConfig, Processor, SimulatedConfig};
use serde_json::{Value, json};

use super::layout::Layout;
use crate::context::data_dir::DataDir;

/// The options that all nodes have in common.
pub(crate) struct NodeOptions {
    pub(crate) processor: Processor,
    pub(crate) threads: u16,
    pub(crate) speculation: bool,
    pub(crate) memory: Option<Bytes>,
    pub(crate) engines: Vec<EngineConfig>,
    pub(crate) simulated: SimulatedConfig,
    pub(crate) read_only_gpus: bool,
    /// Whether all processes have certificates.
    pub(crate) is_secure: bool,
}

/// Writes a `config.toml` into each process's directory. All nodes get the same simulated GPUs, each with its own seed.
pub(crate) fn write(
    env: &Env,
    dir: &DataDir,
    layout: &Layout,
    options: &NodeOptions,
    allowed_origins: &[String],
) -> anyhow::Result<()> {
    if dir.path().to_str().is_none() {
        bail!("{} is not valid UTF-8: name another directory with --data-dir", dir.path().display());
    }

    let port = |address: &str| json!({ "listen": address, "advertise": address });
    for process in &layout.coordinators {
        let mut file = json!({
            "cluster": layout.cluster,
            "id": process.id,
            "region": process.region,
            "data_dir": dir.process_dir(&process.name()),
            "grpc": port(&process.grpc),
            "raft": port(&process.raft),
            "http": { "listen": process.http },
            "api": { "listen": process.api },
        });

        if !allowed_origins.is_empty() {
            file["cors"] = json!({ "allowed_origins": allowed_origins });
        }

        if options.is_secure {
            let tls = TlsConfig::new(dir.certificate(&process.name()));
            file["tls"] = json!(TlsConfig { local_plaintext: true, ..tls });
        }

        write_config(env, dir, &process.name(), &file)?;
    }

    for process in &layout.nodes {
        let NodeOptions {
            processor,
            threads,
            speculation,
            memory,
            engines,
            simulated,
            read_only_gpus,
            is_secure,
        } = options;
        let mut file = json!({
            "cluster": layout.cluster,
            "region": process.region,
            "coordinators": layout.endpoints(),
            "data_dir": dir.process_dir(&process.name()),
            "weights_dir": dir.models(),
            "processor": processor,
            "threads": threads,
            "engines": engines,
            "grpc": port(&process.grpc),
            "http": { "listen": process.http },
            "simulated": SimulatedConfig { seed: process.number, ..simulated.clone() },
        });

        if let Some(memory) = memory {
            file["memory"] = json!(memory);
        }
        if !speculation {
            file["speculation"] = json!(false);
        }
        if *read_only_gpus {
            file["read_only_gpus"] = json!(true);
        }

        if *is_secure {
            file["tls"] = json!(TlsConfig::new(dir.certificate(&process.name())));
        }

        write_config(env, dir, &process.name(), &file)?;
    }

    Ok(())
}

fn write_config(env: &Env, dir: &DataDir, name: &str, file: &Value) -> anyhow::Result<()> {
    let text = toml::to_string(file).context("encoding a configuration")?;
    let folder = dir.process_dir(name);
    let path = dir.config(name);
    env.disk.create_dir_all(&folder).with_context(|| format!("creating {}", folder.display()))?;
    env.disk.write_durably(&path, text.as_bytes()).with_context(|| format!("writing {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use helixflow_node::NodeConfig;

    use super::*;
    use crate::commands::up::layout::ClusterShape;

    #[tokio::test]
    async fn all_nodes_get_the_same_simulated_gpus_with_different_seeds() {
        let env = Env::simulated(1);
        let dir = DataDir::new(Path::new("/")).expect("a path");
        let shape = ClusterShape { coordinators: Some(1), nodes: Some(2), ..ClusterShape::default() };
        let (layout, _) = Layout::open(&env, &dir, &shape).await.expect("a layout");
        let hot = SimulatedConfig { product: "l4".to_owned(), inlet: 45.0, ..SimulatedConfig::default() };

        let options = NodeOptions {
            threads: 1,
            speculation: true,
            memory: Some(Bytes(1 << 30)),
            processor: Processor::Cpu,
            engines: Vec::new(),
            simulated: hot.clone(),
            read_only_gpus: false,
            is_secure: false,
        };
        write(&env, &dir, &layout, &options, &[]).expect("a disk that works");

        for process in &layout.nodes {
            let config =
                NodeConfig::load(env.disk.as_ref(), &dir.config(&process.name())).expect("a good file");
            assert_eq!(config.simulated, SimulatedConfig { seed: process.number, ..hot.clone() });
            assert_eq!(config.memory, options.memory);
        }
    }
}
