//! `helixflow connect`: starts a coding agent with a model of the cluster, or prints its settings.

mod auto_mode;
pub(crate) mod models;

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, bail};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use helixflow_coordinator::agent_settings::{Agent, AgentProvider, CLAUDE_TOKEN};
use helixflow_env::Env;
use helixflow_env::certificates::fingerprint;
use pem::{EncodeConfig, LineEnding, Pem};

use crate::context::ca;
use crate::context::credentials::API_KEY;
use crate::context::environment::{user_dir, variable};
use crate::context::http_api::{HttpAccess, HttpTarget, certificates};
use crate::output::terminal::{self, shell_word};

/// Agents insist on a key, and a local cluster accepts any.
const NO_KEY: &str = "none";

/// Options of `connect`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The API key comes from HELIXFLOW_API_KEY, or from `api_key` in ~/.config/helixflow/config.toml. \
                        A local cluster needs none.\n\n\
                        Examples:\n  \
                        helixflow connect claude --url https://gpu-1:8000 --authorities authorities.pem\n  \
                        helixflow connect codex -- exec \"Explain this repository\""
)]
pub(crate) struct Args {
    /// Agent to start; it must be installed
    #[arg(value_parser = agent_parser())]
    agent: Agent,
    /// Model to use [default: the only one that generates text]
    #[arg(long)]
    model: Option<String>,
    /// List all tools in the prompt, for a model that does not call the tools that it has searched for
    #[arg(long)]
    no_tool_search: bool,
    /// Print the agent's settings, without the key, instead of starting it
    #[arg(long, conflicts_with = "arguments")]
    print: bool,
    #[command(flatten)]
    target: HttpTarget,
    /// Arguments for the agent
    #[arg(last = true)]
    arguments: Vec<OsString>,
}

fn agent_parser() -> impl TypedValueParser<Value = Agent> {
    let names = PossibleValuesParser::new(Agent::ALL.map(Agent::program));
    names.try_map(|name| Agent::ALL.into_iter().find(|agent| agent.program() == name).ok_or("unknown agent"))
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let agent = args.agent;
    let access = args.target.resolve(env.disk.as_ref())?;
    let trusted = trusted(&env, &access, agent)?;
    let (model, context) = models::find(&access, trusted.as_deref(), args.model.as_deref())?;
    if let Some(warning) = agent.context_warning(&model, context) {
        terminal::message(format_args!("warning: {warning}"));
    }

    // Whoever asks for the settings starts the agent later, in a mode that is not known here.
    if agent == Agent::Claude && (args.print || auto_mode::is_chosen(&env, &args.arguments)) {
        terminal::message(format_args!("warning: {}", auto_mode::WARNING));
    }

    let trusted = trusted.filter(|_| !access.authorities.is_empty());
    let bundle = trusted.map(|text| write_bundle(&env, &access.url, agent, &text)).transpose()?;
    let provider =
        AgentProvider { url: &access.url, model: &model, context, can_search: !args.no_tool_search };
    if args.print {
        return print(agent, &provider, bundle.as_deref(), access.key.is_some());
    }

    let mut command = Command::new(agent.program());
    let launch = agent.launch(&provider);
    command.args(launch.arguments).args(&args.arguments).envs(launch.variables);

    let key = access.key.as_deref().unwrap_or(NO_KEY);
    command.envs(agent.key_variables().iter().map(|name| (name, key)));
    command.envs(bundle.map(|path| (agent.ca_variable(), path)));

    // The agent replaces this process, and so gets its terminal, its signals and its exit code.
    let error = command.exec();
    if error.kind() == ErrorKind::NotFound {
        bail!(
            "{} is not on the PATH: install it with `npm install --global {}`",
            agent.program(),
            agent.package()
        );
    }

    Err(error).with_context(|| format!("starting {}", agent.program()))
}

/// Returns the cluster's CAs with all that the agent trusts anyway, which it needs for other hosts.
fn trusted(env: &Env, access: &HttpAccess, agent: Agent) -> anyhow::Result<Option<String>> {
    if access.url.starts_with("http:") {
        return Ok(None);
    }

    let system = rustls_native_certs::load_native_certs().certs;
    let mut all: Vec<Pem> =
        system.iter().map(|certificate| Pem::new("CERTIFICATE", certificate.to_vec())).collect();
    if let Some(own) = variable(agent.ca_variable()) {
        all.extend(certificates(env.disk.as_ref(), Path::new(&own)).context(agent.ca_variable())?);
    }

    all.extend(access.authorities.iter().cloned());

    // The variable may name an earlier bundle.
    all.sort_by(|left, right| left.contents().cmp(right.contents()));
    all.dedup();
    Ok((!all.is_empty())
        .then(|| pem::encode_many_config(&all, EncodeConfig::new().set_line_ending(LineEnding::LF))))
}

/// Each cluster and agent has one file, which the next start replaces.
fn write_bundle(env: &Env, url: &str, agent: Agent, text: &str) -> anyhow::Result<PathBuf> {
    let folder = user_dir("XDG_CACHE_HOME", ".cache")
        .context("there is no home directory for the CA certificates: set HOME")?;
    let path = folder.join(format!("{}-{:.16}.pem", agent.program(), fingerprint(url.as_bytes())));
    ca::write(env, &path, text).map(|()| path)
}

fn print(
    agent: Agent,
    provider: &AgentProvider<'_>,
    bundle: Option<&Path>,
    has_key: bool,
) -> anyhow::Result<ExitCode> {
    let ca = bundle
        .map(|path| format!("export {}={}\n", agent.ca_variable(), shell_word(&path.to_string_lossy())));
    let ca = ca.unwrap_or_default();
    let key = if has_key { "KEY" } else { NO_KEY };
    let (file, settings) = agent.settings(provider);
    match file {
        Some(file) => {
            terminal::message_part(format_args!(
                "Put these settings into {file}, and set:\n\nexport {API_KEY}={key}\n{ca}\n"
            ));
            terminal::write(settings)?;
        }
        None => {
            let token =
                if has_key { format!("\"${{{API_KEY}:?set it to your key}}\"") } else { NO_KEY.to_owned() };
            terminal::write(format_args!("{settings}export {CLAUDE_TOKEN}={token}\n{ca}"))?;
        }
    }

    Ok(ExitCode::SUCCESS)
}
