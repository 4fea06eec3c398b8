//! The settings with which each coding agent calls a cluster, for `helixflow connect` and the console. Pure.
//!
//! They reach the agent as arguments and variables that take precedence over the user's files. The key is in none of them: each agent
//! reads it from the environment.

use serde_json::{Map, Value, json};

/// The variable with a client's API key.
pub const API_KEY: &str = "HELIXFLOW_API_KEY";
/// The variable from which Claude Code reads its key.
pub const CLAUDE_TOKEN: &str = "ANTHROPIC_AUTH_TOKEN";
/// The variables with which Claude Code would call another provider, or send the key of one.
const CLAUDE_OTHER_PROVIDERS: [&str; 9] = [
    CLAUDE_TOKEN,
    "ANTHROPIC_API_KEY",
    "CLAUDE_CODE_USE_ANTHROPIC_AWS",
    "CLAUDE_CODE_USE_ANTHROPIC_GOOGLE_CLOUD",
    "CLAUDE_CODE_USE_BEDROCK",
    "CLAUDE_CODE_USE_FOUNDRY",
    "CLAUDE_CODE_USE_GATEWAY",
    "CLAUDE_CODE_USE_MANTLE",
    "CLAUDE_CODE_USE_VERTEX",
];
/// The longest answer that OpenCode asks for. It reserves that much of the context.
const OPENCODE_OUTPUT_TOKENS: u32 = 32_000;

/// A coding agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Agent {
    /// Claude Code.
    Claude,
    /// Codex.
    Codex,
    /// OpenCode.
    Opencode,
}

/// The cluster as an agent sees it.
#[derive(Debug)]
pub struct AgentProvider<'a> {
    /// Without `/v1`.
    pub url: &'a str,
    /// The name of the model in requests.
    pub model: &'a str,
    /// The model's context length.
    pub context: u32,
    /// Whether tools stay out of the prompt until the model searches for them.
    pub can_search: bool,
}

/// The arguments and variables that start an agent.
#[derive(Debug)]
pub struct AgentLaunch {
    /// The arguments before the user's own.
    pub arguments: Vec<String>,
    /// The names and values of environment variables.
    pub variables: Vec<(String, String)>,
}

impl Agent {
    /// All agents.
    pub const ALL: [Self; 3] = [Self::Claude, Self::Codex, Self::Opencode];

    /// Returns the name of its command.
    pub const fn program(self) -> &'static str {
        match self {
            Self::Claude => "claude",
            Self::Codex => "codex",
            Self::Opencode => "opencode",
        }
    }

    /// Returns the name of its npm package.
    pub const fn package(self) -> &'static str {
        match self {
            Self::Claude => "@anthropic-ai/claude-code",
            Self::Codex => "@openai/codex",
            Self::Opencode => "opencode-ai",
        }
    }

    /// Returns the variable that names a file with the CAs for this agent.
    pub const fn ca_variable(self) -> &'static str {
        match self {
            Self::Claude | Self::Opencode => "NODE_EXTRA_CA_CERTS",
            Self::Codex => "CODEX_CA_CERTIFICATE",
        }
    }

    /// Returns the variables for the key. Claude Code needs its own if the user's `--settings` replace those of [`Self::launch`].
    pub const fn key_variables(self) -> &'static [&'static str] {
        match self {
            Self::Claude => &[API_KEY, CLAUDE_TOKEN],
            Self::Codex | Self::Opencode => &[API_KEY],
        }
    }

    /// Returns a warning if the context is too short. Claude Code reserves about 33,000 tokens, and gives up when it has to compact after every call.
    pub fn context_warning(self, model: &str, context: u32) -> Option<String> {
        let least = if self == Self::Claude { 65_536 } else { 32_768 };
        (context < least).then(|| {
            format!(
                "{model} has a context of {context} tokens, but {} needs at least {least}, and works best with 131072 or more: ask an admin to raise `context` in its deployment",
                self.program()
            )
        })
    }

    /// Returns the arguments and variables that override the user's own settings.
    pub fn launch(self, provider: &AgentProvider<'_>) -> AgentLaunch {
        match self {
            Self::Claude => {
                let mut variables = claude_variables(provider);
                variables.extend(CLAUDE_OTHER_PROVIDERS.map(|name| (name.to_owned(), String::new())));

                // The `env` of the user's settings.json overrides the environment, and only this argument overrides that.
                let env: Map<String, Value> =
                    variables.iter().map(|(name, value)| (name.clone(), json!(value))).collect();
                let settings = json!({ "env": env, "apiKeyHelper": format!("printenv {API_KEY}") });
                AgentLaunch { arguments: vec![format!("--settings={settings}")], variables }
            }
            Self::Codex => {
                let arguments = codex_settings(provider)
                    .into_iter()
                    .map(|(key, value)| format!("--config={key}={value}"));
                AgentLaunch { arguments: arguments.collect(), variables: Vec::new() }
            }
            Self::Opencode => {
                let config = ("OPENCODE_CONFIG_CONTENT".to_owned(), opencode_config(provider).to_string());
                AgentLaunch { arguments: Vec::new(), variables: vec![config] }
            }
        }
    }

    /// Returns the file in which a user keeps the settings, or none for a shell's variables, and their text.
    pub fn settings(self, provider: &AgentProvider<'_>) -> (Option<&'static str>, String) {
        match self {
            Self::Claude => {
                let exports = claude_variables(provider)
                    .into_iter()
                    .map(|(name, value)| format!("export {name}={}", shell_word(&value)));
                let unset = format!("unset {}\n", CLAUDE_OTHER_PROVIDERS[1..].join(" "));
                (None, exports.chain([unset]).collect::<Vec<_>>().join("\n"))
            }
            Self::Codex => {
                let lines = codex_settings(provider).map(|(key, value)| format!("{key} = {value}\n"));
                (Some("~/.codex/config.toml, before its first table"), lines.concat())
            }
            Self::Opencode => (Some("opencode.json"), format!("{:#}\n", opencode_config(provider))),
        }
    }
}

/// Returns a text as one word for a shell.
pub fn shell_word(text: &str) -> String {
    let quoter = shlex::Quoter::new().allow_nul(true);

    // Quote around each equals sign, so that `--flag=value` stays as people write it.
    let parts = text.split('=').map(|part| quoter.quote(part).unwrap_or_default());
    parts.collect::<Vec<_>>().join("=")
}

fn claude_variables(
    AgentProvider { url, model, context, can_search }: &AgentProvider<'_>,
) -> Vec<(String, String)> {
    let context = context.to_string();
    let variables = [
        ("ANTHROPIC_BASE_URL", *url),
        ("ANTHROPIC_MODEL", model),
        ("CLAUDE_CODE_MAX_CONTEXT_TOKENS", &context),
        ("CLAUDE_CODE_GATEWAY_HINT_HEADERS", "1"),
        ("ENABLE_TOOL_SEARCH", if *can_search { "true" } else { "false" }),
    ];

    // Background work and sub-agents ask for a model by its class.
    let classes = ["HAIKU", "SONNET", "OPUS", "FABLE"]
        .map(|class| (format!("ANTHROPIC_DEFAULT_{class}_MODEL"), (*model).to_owned()));
    variables.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).chain(classes).collect()
}

fn codex_settings(
    AgentProvider { url, model, context, can_search }: &AgentProvider<'_>,
) -> [(&'static str, toml::Value); 8] {
    let query = if *can_search { "" } else { "?tool_search=false" };
    [
        ("model", (*model).into()),
        ("model_provider", "helixflow".into()),
        // This overrides a length that the user has set for another model.
        ("model_context_window", (*context).into()),
        ("web_search", "disabled".into()),
        ("model_providers.helixflow.name", "HelixFlow".into()),
        ("model_providers.helixflow.base_url", format!("{url}/v1").into()),
        ("model_providers.helixflow.model_catalog_url", format!("{url}/v1/codex/models{query}").into()),
        ("model_providers.helixflow.env_key", API_KEY.into()),
    ]
}

fn opencode_config(AgentProvider { url, model, context, .. }: &AgentProvider<'_>) -> Value {
    let name = format!("helixflow/{model}");
    let key = format!("{{env:{API_KEY}}}");
    let entry = json!({
        "limit": { "context": context, "output": OPENCODE_OUTPUT_TOKENS.min(context / 4) },
        "modalities": { "input": ["text", "image"], "output": ["text"] },
    });

    let provider = json!({
        "name": "HelixFlow",
        "npm": "@ai-sdk/openai-compatible",
        "options": { "baseURL": format!("{url}/v1"), "apiKey": key },
        "models": { *model: entry },
    });
    json!({ "model": name, "small_model": name, "provider": { "helixflow": provider } })
}
