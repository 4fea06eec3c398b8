//! The layout of a local cluster: ids, regions and ports, chosen once and kept in the data directory.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use helixflow_env::Env;
use helixflow_env::cluster_file::{ProcessRecord, ProcessRole};
use helixflow_env::net::{Listener, pick_free_ports};
use helixflow_model::{ClusterId, Region};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::context::data_dir::DataDir;

/// After `up` was killed, its processes hold their ports until the kernel has ended them.
const PORT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a port in use is tried again.
const PORT_POLL: Duration = Duration::from_millis(50);

/// The most coordinators and nodes of a new cluster unless the user gives their numbers.
const DEFAULT_PROCESSES: u16 = 3;
/// The region of a new cluster unless the user names some.
const DEFAULT_REGION: &str = "local";
/// The port of the first coordinator's HTTP API in a new cluster, if it is free. vLLM has the same.
const DEFAULT_API_PORT: u16 = 8000;
/// The loopback address of a [`PortClaim`].
const CLAIM_HOST: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// Keeps other local clusters from choosing the default port while this one's coordinator is not listening yet, or is restarting.
///
/// It is a listener on the same port of another loopback address. Unlike a lock file, that has the scope of the port: all users
/// of one network namespace. Unlike a reservation, it works while connections of an earlier cluster are in `TIME_WAIT`.
#[derive(Default)]
pub(crate) struct PortClaim {
    _listener: Option<Listener>,
}

impl PortClaim {
    async fn take(env: &Env) -> Option<Self> {
        let listener = env.network.bind((CLAIM_HOST, DEFAULT_API_PORT).into()).await.ok()?;
        Some(Self { _listener: Some(listener) })
    }
}

/// The size, regions and port of the cluster as far as the command line gives them.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterShape {
    pub(crate) coordinators: Option<u16>,
    pub(crate) nodes: Option<u16>,
    /// Empty if not given.
    pub(crate) regions: Vec<Region>,
    /// The port of the first coordinator's HTTP API; 0 for any free one.
    pub(crate) port: Option<u16>,
}

/// A local cluster's processes and their ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Layout {
    pub(crate) cluster: ClusterId,
    pub(crate) coordinators: Vec<CoordinatorProcess>,
    pub(crate) nodes: Vec<NodeProcess>,
}

/// A coordinator of the layout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CoordinatorProcess {
    pub(crate) id: u64,
    pub(crate) region: Region,
    pub(crate) grpc: String,
    pub(crate) raft: String,
    pub(crate) http: String,
    /// For clients of the HTTP interface. Clusters of earlier releases get one at their next start.
    #[serde(default)]
    pub(crate) api: String,
}

/// A node of the layout. The cluster assigns node ids; in a new cluster the nodes join in order, so ids equal these
/// numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NodeProcess {
    pub(crate) number: u64,
    pub(crate) region: Region,
    pub(crate) grpc: String,
    pub(crate) http: String,
}

impl CoordinatorProcess {
    pub(crate) fn name(&self) -> String {
        format!("coordinator-{}", self.id)
    }
}

impl NodeProcess {
    pub(crate) fn name(&self) -> String {
        format!("node-{}", self.number)
    }
}

impl Layout {
    /// Reads the layout and checks that `shape` does not contradict it; a new directory gets a new layout. The claim must be kept
    /// while the cluster runs.
    pub(crate) async fn open(
        env: &Env,
        dir: &DataDir,
        shape: &ClusterShape,
    ) -> anyhow::Result<(Self, PortClaim)> {
        let path = dir.layout();
        let saved = env.disk.exists(&path).then(|| Self::read(env, &path)).transpose()?;
        let mut layout = saved.clone().map_or_else(|| Self::create(env, shape), Ok)?;
        layout.check_shape(shape, dir)?;

        for coordinator in layout.coordinators.iter_mut().filter(|coordinator| coordinator.api.is_empty()) {
            coordinator.api = pick_free_ports(env, 1)?.pop().context("there is no free port")?.to_string();
        }

        let claim = match shape.port {
            None if saved.is_none() => layout.try_default_port(env).await,
            port => {
                layout.choose_port(env, port.unwrap_or(0)).await?;
                layout.claim_port(env).await?
            }
        };

        if saved.as_ref() != Some(&layout) {
            layout.save(env, &path)?;
        }

        Ok((layout, claim))
    }

    fn read(env: &Env, path: &Path) -> anyhow::Result<Self> {
        let bytes = env.disk.read(path).with_context(|| format!("reading {}", path.display()))?;
        serde_json::from_slice(&bytes)
            .with_context(|| format!("{} is damaged: name another directory with --data-dir", path.display()))
    }

    /// Moves the HTTP API to the default port if that is free. Otherwise the API keeps its random port, which `up` prints.
    async fn try_default_port(&mut self, env: &Env) -> PortClaim {
        match PortClaim::take(env).await {
            Some(claim) if env.network.bind(loopback(DEFAULT_API_PORT)).await.is_ok() => {
                self.move_api(DEFAULT_API_PORT);
                claim
            }
            _ => PortClaim::default(),
        }
    }

    /// Claims the default port if the layout has it.
    async fn claim_port(&self, env: &Env) -> anyhow::Result<PortClaim> {
        let address = loopback(DEFAULT_API_PORT).to_string();
        let deadline = Instant::now() + PORT_TIMEOUT;
        if self.coordinators.first().is_none_or(|first| first.api != address) {
            return Ok(PortClaim::default());
        }

        while Instant::now() < deadline {
            if let Some(claim) = PortClaim::take(env).await {
                return Ok(claim);
            }
            sleep(PORT_POLL).await;
        }

        bail!(
            "{address}, the port for the HTTP API, is in use: stop the process that uses it, or choose another port with --port"
        )
    }

    /// Moves the HTTP API of the first coordinator to the port of `--port`; with 0 it stays where it is.
    async fn choose_port(&mut self, env: &Env, port: u16) -> anyhow::Result<()> {
        let text = loopback(port).to_string();
        if port == 0 || self.coordinators.first().is_some_and(|first| first.api == text) {
            return Ok(());
        }
        if let Some((purpose, _)) = self.addresses().iter().find(|(_, used)| *used == text) {
            bail!("--port {port} is the port for {purpose}: choose another one");
        }

        if let Err(error) = env.network.bind(loopback(port)).await {
            bail!(
                "--port {port} cannot be used ({error}): stop the process that uses it, or choose another one"
            );
        }

        self.move_api(port);
        Ok(())
    }

    fn move_api(&mut self, port: u16) {
        if let Some(first) = self.coordinators.first_mut() {
            first.api = loopback(port).to_string();
        }
    }

    fn save(&self, env: &Env, path: &Path) -> anyhow::Result<()> {
        let text = serde_json::to_vec_pretty(self).context("encoding the layout")?;
        env.disk.write_durably(path, &text).with_context(|| format!("writing {}", path.display()))
    }

    fn create(env: &Env, shape: &ClusterShape) -> anyhow::Result<Self> {
        let coordinators = shape.coordinators.unwrap_or(DEFAULT_PROCESSES);
        let nodes = shape.nodes.unwrap_or(DEFAULT_PROCESSES);
        let regions =
            if shape.regions.is_empty() { vec![Region::new(DEFAULT_REGION)?] } else { shape.regions.clone() };
        if let Some(empty) = regions.get(usize::from(coordinators.max(nodes))) {
            bail!(
                "region {empty} would get no process: name at most as many regions as there are coordinators or nodes, or \
                 raise --coordinators or --nodes"
            );
        }

        let region = |index: usize| regions[index % regions.len()].clone();
        let count = 4 * usize::from(coordinators) + 2 * usize::from(nodes);
        let mut addresses = pick_free_ports(env, count)?.into_iter();
        let mut next =
            || Ok::<_, anyhow::Error>(addresses.next().context("there are too few free ports")?.to_string());

        let cluster = ClusterId::from_random(env.random.next_u64());
        let mut layout = Self { cluster, coordinators: Vec::new(), nodes: Vec::new() };
        for (index, id) in (1..=u64::from(coordinators)).enumerate() {
            let grpc = next()?;
            let raft = next()?;
            let http = next()?;
            let api = next()?;
            layout.coordinators.push(CoordinatorProcess { id, region: region(index), grpc, raft, http, api });
        }

        for (index, number) in (1..=u64::from(nodes)).enumerate() {
            let grpc = next()?;
            let http = next()?;
            layout.nodes.push(NodeProcess { number, region: region(index), grpc, http });
        }

        Ok(layout)
    }

    fn check_shape(&self, shape: &ClusterShape, dir: &DataDir) -> anyhow::Result<()> {
        let coordinators = self.coordinators.len();
        let nodes = self.nodes.len();
        let has_count = |wanted: Option<u16>, count| wanted.is_none_or(|wanted| usize::from(wanted) == count);

        let has_region = |(index, region): (usize, &Region)| {
            shape.regions.is_empty() || *region == shape.regions[index % shape.regions.len()]
        };
        let has_regions = self.coordinators.iter().map(|c| &c.region).enumerate().all(has_region)
            && self.nodes.iter().map(|n| &n.region).enumerate().all(has_region);
        if has_count(shape.coordinators, coordinators) && has_count(shape.nodes, nodes) && has_regions {
            return Ok(());
        }

        bail!(
            "{} holds a cluster with another layout: omit these options to start it as it is, with \
             --coordinators {coordinators} --nodes {nodes} --regions {}, or name another directory with --data-dir",
            dir.path().display(),
            self.regions()
        )
    }

    /// The regions in the order in which they were assigned.
    fn regions(&self) -> String {
        let coordinators = self.coordinators.iter().map(|c| c.region.as_str());
        let nodes = self.nodes.iter().map(|n| n.region.as_str());
        let longest: Vec<&str> =
            if coordinators.len() >= nodes.len() { coordinators.collect() } else { nodes.collect() };

        // Regions are assigned in turn, so the list repeats itself.
        let round = (1..longest.len())
            .find(|&round| longest.iter().enumerate().all(|(i, name)| *name == longest[i % round]));
        longest[..round.unwrap_or(longest.len())].join(",")
    }

    /// The gRPC addresses of the coordinators.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.coordinators.iter().map(|c| c.grpc.clone()).collect()
    }

    /// All processes, before their first start: coordinators, then nodes.
    pub(crate) fn processes(&self) -> Vec<ProcessRecord> {
        let record = |id, role, region: &Region, grpc: &str, http: &str| ProcessRecord {
            id,
            role,
            region: region.to_string(),
            pid: 0,
            grpc: grpc.to_owned(),
            http: Some(http.to_owned()),
            api: None,
        };

        let coordinators = self.coordinators.iter().map(|c| ProcessRecord {
            api: Some(c.api.clone()),
            ..record(c.name(), ProcessRole::Coordinator, &c.region, &c.grpc, &c.http)
        });
        let nodes =
            self.nodes.iter().map(|n| record(n.name(), ProcessRole::Node, &n.region, &n.grpc, &n.http));
        coordinators.chain(nodes).collect()
    }

    /// Waits briefly until all ports are free, and names the first one that stays in use.
    pub(crate) async fn check_ports(&self, env: &Env) -> anyhow::Result<()> {
        let deadline = Instant::now() + PORT_TIMEOUT;
        for (purpose, address) in self.addresses() {
            let parsed: SocketAddr =
                address.parse().with_context(|| format!("{address} is not a valid address"))?;
            while let Err(error) = env.network.bind(parsed).await {
                if Instant::now() < deadline {
                    sleep(PORT_POLL).await;
                    continue;
                }

                let is_movable = self.coordinators.first().is_some_and(|first| first.api == address);
                let remedy = if is_movable {
                    "choose another port with --port"
                } else {
                    "name another directory with --data-dir"
                };
                bail!(
                    "{address}, the port for {purpose}, cannot be used ({error}): stop the process that uses it, or {remedy}"
                );
            }
        }

        Ok(())
    }

    /// Every address with its purpose.
    fn addresses(&self) -> Vec<(String, &str)> {
        let of_coordinators = self.coordinators.iter().flat_map(|c| {
            let ports = [("gRPC", &c.grpc), ("metrics", &c.http), ("Raft", &c.raft), ("HTTP", &c.api)];
            ports.map(|(port, address)| (format!("{port} of {}", c.name()), address.as_str()))
        });

        let of_nodes = self.nodes.iter().flat_map(|n| {
            let ports = [("gRPC", &n.grpc), ("HTTP", &n.http)];
            ports.map(|(port, address)| (format!("{port} of {}", n.name()), address.as_str()))
        });
        of_coordinators.chain(of_nodes).collect()
    }
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shape(coordinators: u16, nodes: u16, regions: &[&str]) -> ClusterShape {
        let regions = regions.iter().map(|name| Region::new(*name).expect("a valid name")).collect();
        ClusterShape { coordinators: Some(coordinators), nodes: Some(nodes), regions, port: None }
    }

    fn dir() -> DataDir {
        DataDir::new(Path::new("/")).expect("a path")
    }

    #[tokio::test]
    async fn a_layout_is_created_once_and_read_back_without_its_options() {
        let env = Env::simulated(1);
        let created = Layout::open(&env, &dir(), &shape(3, 2, &["a", "b"])).await.expect("a layout").0;
        assert_eq!(
            created.coordinators.iter().map(|c| c.region.as_str()).collect::<Vec<_>>(),
            ["a", "b", "a"]
        );
        assert_eq!(created.addresses().len(), 16);

        for again in [ClusterShape::default(), shape(3, 2, &[]), shape(3, 2, &["a", "b"])] {
            assert_eq!(Layout::open(&env, &dir(), &again).await.expect("the layout").0, created);
        }
    }

    #[tokio::test]
    async fn options_that_contradict_a_layout_are_refused_with_its_own() {
        let env = Env::simulated(1);
        Layout::open(&env, &dir(), &shape(3, 2, &["a", "b"])).await.expect("a layout");
        for other in [shape(2, 2, &[]), shape(3, 1, &[]), shape(3, 2, &["a"])] {
            let refused =
                Layout::open(&env, &dir(), &other).await.map(drop).map_err(|error| error.to_string());
            let options = "--coordinators 3 --nodes 2 --regions a,b,";
            assert!(refused.as_ref().is_err_and(|text| text.contains(options)), "{refused:?}");
        }
    }

    async fn api(env: &Env, folder: &str, port: Option<u16>) -> Result<String, String> {
        env.disk.create_dir_all(Path::new(folder)).expect("a folder");
        let dir = DataDir::new(Path::new(folder)).expect("a path");
        let shape = ClusterShape { port, ..ClusterShape::default() };
        Layout::open(env, &dir, &shape)
            .await
            .map(|(layout, _)| layout.coordinators[0].api.clone())
            .map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn a_new_cluster_takes_port_8000_if_it_is_free_and_keeps_its_port() {
        let env = Env::simulated(1);
        assert_eq!(api(&env, "/first", None).await.as_deref(), Ok("127.0.0.1:8000"));
        let _first = env.network.bind(([127, 0, 0, 1], 8000).into()).await.expect("a free port");
        let second = api(&env, "/second", None).await.expect("another port");
        assert_ne!(second, "127.0.0.1:8000");
        assert_eq!(api(&env, "/second", Some(0)).await, Ok(second));
    }

    #[tokio::test(start_paused = true)]
    async fn no_other_cluster_gets_port_8000_before_the_first_one_listens() {
        for port in [None, Some(8000)] {
            let env = Env::simulated(1);
            let shape = ClusterShape { port, ..ClusterShape::default() };

            // The first round creates the cluster, and the second starts it again.
            for other in ["/a", "/b"] {
                let (first, _claim) = Layout::open(&env, &dir(), &shape).await.expect("a layout");
                assert_eq!(first.coordinators[0].api, "127.0.0.1:8000");
                assert_ne!(api(&env, other, None).await.expect("another port"), "127.0.0.1:8000");
                assert!(api(&env, other, Some(8000)).await.is_err_and(|error| error.contains("with --port")));
            }
        }
    }

    #[tokio::test]
    async fn the_option_moves_the_api_unless_its_port_is_in_use() {
        let env = Env::simulated(1);
        let _other = env.network.bind(([127, 0, 0, 1], 9002).into()).await.expect("a free port");
        assert_eq!(api(&env, "/a", Some(9000)).await.as_deref(), Ok("127.0.0.1:9000"));
        assert_eq!(api(&env, "/a", Some(9001)).await.as_deref(), Ok("127.0.0.1:9001"));
        assert!(
            api(&env, "/a", Some(9002))
                .await
                .is_err_and(|error| error.contains("--port 9002 cannot be used"))
        );

        assert_eq!(api(&env, "/a", None).await.as_deref(), Ok("127.0.0.1:9001"));
    }

    #[tokio::test]
    async fn a_region_without_a_process_is_refused_by_name() {
        let refused = Layout::open(&Env::simulated(1), &dir(), &shape(2, 2, &["a", "b", "c"])).await;
        assert!(refused.is_err_and(|error| error.to_string().contains("region c")));
    }
}
