//! Three coordinators, each in its own process: the binary that the environment names, or this test program again with the
//! configuration in its environment.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use helixflow_coordinator::{CoordinatorConfig, run};
use helixflow_env::Env;
use helixflow_env::net::grpc::{self, ChannelOptions};
use helixflow_env::net::pick_free_ports;
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_proto::v1::{BootstrapRequest, StatusRequest, StatusResponse};
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

/// Names the variable with the `helixflow` binary; `make verify-…` sets the optimised one.
const BINARY: &str = "HELIXFLOW_TEST_BINARY";
/// Names the variable with the configuration of a child process.
const CHILD: &str = "HELIXFLOW_TEST_COORDINATOR";
/// Nothing here takes this long, even on a machine whose cores are all busy.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// A coordinator that lacks fewer entries counts as caught up: under load they all lack some.
const MAX_LAG: u64 = 500;
/// The limit of the audit records, small enough for the restart test to reach it.
pub(crate) const RECORDS_MIB: u64 = 32;
/// Time limit of one call before it is repeated.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs a coordinator until the process is killed, if the environment names its configuration. Not a test by itself.
#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_of_its_own_process() {
    let Some(path) = std::env::var_os(CHILD) else { return };
    let env = Env::real();
    let config = CoordinatorConfig::load(env.disk.as_ref(), Path::new(&path)).expect("a configuration");
    let metrics = PrometheusBuilder::new().install_recorder().expect("the only recorder");
    run(config, env, metrics, None, Box::pin(std::future::pending())).await.expect("an endless run");
}

/// One coordinator's process.
pub(crate) struct CoordinatorProcess {
    id: u64,
    grpc: String,
    raft: String,
    http: String,
    config: PathBuf,
    child: Child,
}

impl CoordinatorProcess {
    async fn start(env: &Env, folder: &Path, id: u64) -> Self {
        let ports = pick_free_ports(env, 3).expect("free ports");
        let [grpc, raft, http] = [0, 1, 2].map(|port: usize| ports[port].to_string());
        let text = format!(
            "cluster = \"alpha\"\nid = {id}\nregion = \"eu-1\"\ndata_dir = {:?}\n\
             grpc = {{ listen = {grpc:?} }}\nraft = {{ listen = {raft:?} }}\nhttp = {{ listen = {http:?} }}\n\
             records = {{ max_mib = {RECORDS_MIB} }}\n",
            data_dir(folder, id),
        );

        let config = folder.join(format!("{id}.toml"));
        env.disk.write_durably(&config, text.as_bytes()).expect("a configuration");
        let child = spawn(&config);
        Self { id, grpc, raft, http, config, child }
    }

    /// Kills the process without running any handler, as the kernel does when memory runs out.
    pub(crate) fn kill(&mut self) {
        self.child.kill().expect("a process to kill");
        self.child.wait().expect("its end");
    }

    pub(crate) fn restart(&mut self) {
        self.child = spawn(&self.config);
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        data_dir(self.config.parent().expect("a folder"), self.id)
    }
}

impl Drop for CoordinatorProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn data_dir(folder: &Path, id: u64) -> PathBuf {
    folder.join(id.to_string())
}

fn spawn(config: &Path) -> Child {
    let mut command = match std::env::var_os(BINARY) {
        Some(binary) => {
            let mut command = Command::new(binary);
            command.args(["coordinator", "run", "--config"]).arg(config);
            command
        }
        None => {
            let mut command = Command::new(std::env::current_exe().expect("this program"));
            let (_, module) = module_path!().split_once("::").expect("a module of this program");
            command.arg(format!("{module}::a_coordinator_of_its_own_process"));
            command.args(["--exact", "--nocapture"]);
            command.env(CHILD, config);
            command
        }
    };
    command.stdout(Stdio::null()).spawn().expect("a process")
}

/// Allows one cluster at a time, so that tests do not disturb each other's measurements.
static MACHINE: Mutex<()> = Mutex::const_new(());

pub(crate) struct Cluster {
    pub(crate) env: Env,
    pub(crate) coordinators: Vec<CoordinatorProcess>,
    _folder: tempfile::TempDir,
    _machine: MutexGuard<'static, ()>,
}

impl Cluster {
    pub(crate) async fn start() -> Self {
        let machine = MACHINE.lock().await;
        let folder = tempfile::tempdir().expect("a temporary folder");
        let env = Env::real();
        let mut coordinators = Vec::new();
        for id in 1..=3 {
            coordinators.push(CoordinatorProcess::start(&env, folder.path(), id).await);
        }

        let cluster = Self { env, coordinators, _folder: folder, _machine: machine };
        let request = BootstrapRequest {
            raft: cluster.coordinators.iter().map(|coordinator| coordinator.raft.clone()).collect(),
        };

        // The processes need a moment to open their ports; the same bootstrap again does no harm.
        cluster
            .until("a bootstrap", async || {
                cluster.client(0).bootstrap(request.clone()).await.ok().map(|_| ())
            })
            .await;

        cluster
    }

    pub(crate) fn client(&self, index: usize) -> ClusterServiceClient<Channel> {
        let channel =
            grpc::dial(&self.env.network, &self.coordinators[index].grpc, &ChannelOptions::default());
        ClusterServiceClient::new(channel.expect("an address"))
    }

    pub(crate) async fn until<T>(&self, what: &str, ask: impl AsyncFn() -> Option<T>) -> T {
        let asking = async {
            loop {
                if let Some(answer) = ask().await {
                    return answer;
                }
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(TEST_TIMEOUT, asking)
            .await
            .unwrap_or_else(|_| panic!("{what} did not come within {TEST_TIMEOUT:?}"))
    }

    pub(crate) async fn status(&self, index: usize) -> Option<StatusResponse> {
        let mut client = self.client(index);
        let status = timeout(CALL_TIMEOUT, client.status(StatusRequest::default())).await.ok()?.ok()?;
        Some(status.into_inner())
    }

    /// Reads a metric of one coordinator from its HTTP port; 0 if it was never recorded.
    pub(crate) async fn metric(&self, index: usize, name: &str) -> f64 {
        let mut connection =
            self.env.network.connect(self.coordinators[index].http.clone()).await.expect("its port");
        let request = b"GET /metrics HTTP/1.1\r\nHost: coordinator\r\nConnection: close\r\n\r\n";
        connection.write_all(request).await.expect("a request");

        let mut answer = String::new();
        connection.read_to_string(&mut answer).await.expect("an answer");
        let value = answer.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
        value.unwrap_or_default()
    }

    /// Waits until every coordinator follows the same leader and has applied its log; returns the leader's index.
    pub(crate) async fn settled(&self) -> usize {
        self.until("a settled group", async || {
            let mut views = Vec::new();
            for index in 0..self.coordinators.len() {
                views.push(self.status(index).await?);
            }

            let leader = views.iter().position(|view| view.leader == view.coordinator)?;

            // They are asked in order: those before the leader may lack a little, those after it may have more.
            let known = views
                .iter()
                .all(|view| view.leader == views[leader].leader && view.term == views[leader].term);
            let caught_up =
                views.iter().all(|view| view.applied_index + MAX_LAG >= views[leader].applied_index);
            (known && caught_up).then_some(leader)
        })
        .await
    }
}
