//! `helixflow certificate enroll`: gets the certificate of a node or an admin in exchange for a standing secret.

use std::path::PathBuf;
use std::time::Duration;

use clap::ValueHint;
use helixflow_env::Env;
use helixflow_env::config::expand_path;
use helixflow_model::Role;
use helixflow_node::{NodeConfig, named_uuid};
use helixflow_proto::v1::EnrollRequest;

use crate::context::endpoint::{parse_endpoint, runtime};
use crate::context::enrollment::{Applicant, certificate_file};
use crate::daemon::config_error::hide_keys;

/// Options of `certificate enroll`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "For schedulers such as Kubernetes, which run it before every start of a node. The coordinators have the same secret in \
        `enrollment_secrets`.\nA node keeps a valid certificate while the cluster has no quorum. Coordinators enroll with `helixflow cluster found`."
)]
pub(crate) struct Args {
    /// File with the secret for nodes, or with --name for admins
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    secret_file: PathBuf,
    /// Configuration of the node
    #[arg(long, value_name = "FILE.toml", value_hint = ValueHint::FilePath, value_parser = expand_path,
        required_unless_present = "name", conflicts_with_all = ["name", "endpoint", "output"])]
    config: Option<PathBuf>,
    /// Name of the admin
    #[arg(long, requires_all = ["endpoint", "output"])]
    name: Option<String>,
    /// gRPC addresses of coordinators, for an admin
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = parse_endpoint)]
    endpoint: Vec<String>,
    /// File for the admin's certificate, which commands take as --identity
    #[arg(long, value_name = "FILE.pem", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    output: Option<PathBuf>,
    /// How long to wait for the cluster
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    wait: u32,
}

pub(super) fn run(Args { secret_file, config, name, endpoint, output, wait }: Args) -> anyhow::Result<()> {
    let mut env = Env::real();
    let (role, coordinators, request, file) = if let Some(config) = config {
        let config = NodeConfig::load(env.disk.as_ref(), &config).map_err(hide_keys)?;
        env = env.with_consul(config.consul.as_ref());

        let request = EnrollRequest {
            name: named_uuid(&env, &config.data_dir, &config.region, config.machine_name.as_deref())?,
            cluster: config.cluster.to_string(),
            region: config.region.to_string(),
            ..Default::default()
        };
        (Role::Node, config.coordinators, request, certificate_file(config.tls.as_ref())?)
    } else {
        let request = EnrollRequest { name: name.unwrap_or_default(), ..Default::default() };
        (Role::Operator, endpoint, request, output.unwrap_or_default())
    };
    let applicant = Applicant { env: &env, role, secret_file: &secret_file };
    runtime()?.block_on(applicant.enroll(&coordinators, &request, &file, Duration::from_secs(wait.into())))
}
