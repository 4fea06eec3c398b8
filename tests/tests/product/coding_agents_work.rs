//! Claude Code, Codex and OpenCode, started by `helixflow connect`, complete long tasks over TLS. The engine is scripted.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use helixflow_gguf_reference::byte_model;
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::program::stdout_of;
use helixflow_tests::{binary, python, workspace_root};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::reasoning_and_calls_are_parsed::start_with;

/// The model has a token for each byte, and the agents' first prompts have up to 60,000.
const CONTEXT: u32 = 180_000;
/// The size of a file that a turn reads. Twelve of them do not fit into the context.
const PAGE_BYTES: usize = 16_000;
const PAGES: usize = 12;
/// Like that of Qwen 3.5, the template takes one system message, and writes only the reasoning after the user's last message.
const TEMPLATE: &str = "{% set last = namespace(user=0) %}{% for m in messages %}{% if m.role == 'user' %}{% set last.user = loop.index0 %}\
    {% endif %}{% endfor %}{% if tools %}{{ tools | tojson }}{% endif %}{% for m in messages %}\
    {% if m.role == 'system' and not loop.first %}{{ raise_exception('one system message') }}{% endif %}[{{ m.role }}]\
    {% if m.reasoning_content and loop.index0 > last.user %}<think>{{ m.reasoning_content }}</think>{% endif %}{{ m.content }}\
    {% for call in m.tool_calls or [] %}<tool_call>\n<function={{ call.function.name }}>\n{% for name, value in call.function.arguments | items %}\
    <parameter={{ name }}>\n{{ value }}\n</parameter>\n{% endfor %}</function>\n</tool_call>{% endfor %}{% endfor %}[assistant]";
/// Words from each agent's request for a summary.
const COMPACTIONS: [&str; 3] =
    ["Respond with TEXT ONLY", "CONTEXT CHECKPOINT COMPACTION", "Here is the conversation so far"];
/// Every chat has this text, and the probes of an idle engine do not.
const TURN: &str = "[assistant]";
const SUMMARY: &str = "<summary>Some pages are read.</summary>";
const ANSWER: &str = "Low water is at 06:15.";
/// Variables that keep the agents from calling their makers.
const OFFLINE: [&str; 4] = [
    "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC",
    "OPENCODE_DISABLE_AUTOUPDATE",
    "OPENCODE_DISABLE_DEFAULT_PLUGINS",
    "OPENCODE_DISABLE_MODELS_FETCH",
];
const CODEX: [&str; 5] = [
    "exec",
    "--skip-git-repo-check",
    "--sandbox=danger-full-access",
    "--config=analytics.enabled=false",
    "--config=features.plugins=false",
];

/// A user's computer, and a cluster with its scripted engine.
struct Desk {
    cluster: TestCluster,
    engine: TempDir,
    home: TempDir,
}

impl Desk {
    fn start() -> Result<Self> {
        let model = byte_model::with_context(TEMPLATE, CONTEXT).to_bytes();
        let (cluster, engine) = start_with(&["--nodes=1", &format!("--context={CONTEXT}")], &model)?;
        let desk = Self { cluster, engine, home: tempfile::tempdir()? };
        desk.write("ca.pem", &stdout_of(desk.cluster.run(&["certificate", "authorities"])?)?)?;

        for page in 0..PAGES {
            let lines = format!("{:99}\n", format!("page-{page}-ebb").repeat(8)).repeat(PAGE_BYTES / 100);
            desk.write(&format!("{page}.txt"), &lines)?;
        }

        // Agents add the instructions of a folder when they first read a file in it.
        ["CLAUDE.md", "AGENTS.md"]
            .iter()
            .try_for_each(|name| desk.write(&format!("harbour/{name}"), "Use-metres."))?;
        desk.write("harbour/depth.txt", "nine")?;
        Ok(desk)
    }

    fn path(&self, name: &str) -> String {
        self.home.path().join(name).display().to_string()
    }

    fn write(&self, name: &str, text: &str) -> Result<()> {
        let path = self.home.path().join(name);
        fs::create_dir_all(path.parent().context("a folder")?)?;
        Ok(fs::write(path, text)?)
    }

    /// Runs an agent, which options of `connect` may follow, against a model that gives these answers in turn. Returns the prompts of its task, split at each compaction.
    fn run(
        &self,
        agent: &str,
        arguments: &[&str],
        answers: &[String],
        input: &str,
    ) -> Result<Vec<Vec<String>>> {
        let mut script: serde_json::Map<_, _> =
            COMPACTIONS.iter().map(|key| ((*key).to_owned(), json!(SUMMARY))).collect();
        script.insert("You are a title generator".to_owned(), json!("Tides"));
        script.insert("Payload:\nFind-the-flood".to_owned(), json!("Flood-at-noon"));
        script.insert(TURN.to_owned(), [answers, &[ANSWER.to_owned()]].concat().into());
        fs::write(self.engine.path().join("script"), Value::Object(script).to_string())?;
        fs::write(self.engine.path().join("prompts"), "")?;
        self.write("input", input)?;

        let address = self.cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
        let key = stdout_of(self.cluster.run(&["key", "create", "agents"])?)?;
        let programs = workspace_root().join("target/tools/coding-agents/node_modules/.bin");
        let mut command = Command::new("timeout");
        command.arg("300").arg(binary()?).arg("connect").args(agent.split(' ')).args([
            &format!("--url=https://{address}"),
            "--authorities=ca.pem",
            "--",
        ]);

        command
            .args(arguments)
            .current_dir(&self.home)
            .stdin(Stdio::from(fs::File::open(self.path("input"))?));

        command.env_clear().env("HOME", self.home.path()).env("HELIXFLOW_API_KEY", key.trim());
        command
            .env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH")?))
            .envs(OFFLINE.map(|name| (name, "1")));

        let output = stdout_of(command.output()?)?;
        ensure!(output.contains(ANSWER), "{output}");

        let mut runs = vec![Vec::new()];
        for line in fs::read_to_string(self.engine.path().join("prompts"))?.lines() {
            let (key, prompt): (String, String) = serde_json::from_str(line)?;
            runs.extend(COMPACTIONS.contains(&key.as_str()).then(Vec::new));
            runs.last_mut().context("a run")?.extend((key == TURN).then_some(prompt));
        }

        Ok(runs)
    }

    /// Runs a task that makes these calls and then reads all pages. Returns the last prompt before its first compaction, and the number of
    /// turns between compactions.
    fn work(
        &self,
        agent: &str,
        arguments: &[&str],
        first: &[String],
        shell: &str,
        argument: &str,
    ) -> Result<(String, Vec<usize>)> {
        let reads = (0..PAGES).map(|page| call(shell, &json!({ argument: format!("cat {page}.txt") })));
        let answers: Vec<String> = first.iter().cloned().chain(reads).collect();
        let runs = self.run(agent, &[arguments, &["When is low water?"]].concat(), &answers, "")?;
        let turns: Vec<usize> = runs.iter().map(Vec::len).collect();
        ensure!(
            turns.len() > 1 && turns.iter().sum::<usize>() == answers.len() + 1,
            "turns between compactions: {turns:?}"
        );

        for pair in runs.iter().flat_map(|run| run.windows(2)) {
            let same = pair[0].bytes().zip(pair[1].bytes()).take_while(|(left, right)| left == right).count();
            let [before, after] =
                [0, 1].map(|index| String::from_utf8_lossy(&pair[index].as_bytes()[same..]));

            // Codex drops an answer that has begun when a message of another agent arrives.
            ensure!(
                before.is_empty() || before == TURN,
                "after {same} bytes, {before:.300}\nbecame {after:.300}"
            );
        }

        let last = runs[0].last().context("a prompt")?;
        ensure!(
            last.matches("<think>").count() == last.matches("<tool_call>").count(),
            "the prompt lacks some reasoning"
        );
        ensure!(runs.iter().flatten().any(|prompt| prompt.contains("page-5-ebb")), "no page was read");

        Ok((last.clone(), turns))
    }
}

fn call(tool: &str, arguments: &Value) -> String {
    let parameter = |(name, value): (&String, &Value)| {
        format!(
            "<parameter={name}>\n{}\n</parameter>\n",
            value.as_str().map_or_else(|| value.to_string(), str::to_owned)
        )
    };
    let parameters: String = arguments.as_object().into_iter().flatten().map(parameter).collect();
    format!(
        "<think>\nI need {tool}.\n</think>\n<tool_call>\n<function={tool}>\n{parameters}</function>\n</tool_call>"
    )
}

fn mcp_server() -> Result<Value> {
    Ok(
        json!({ "command": python()?, "args": [workspace_root().join("tests/scripts/stand_in_mcp_server.py")] }),
    )
}

/// Checks that the prompt has only the MCP tool that was found, whose argument kept its type, and these texts.
fn check(prompt: &str, texts: &[&str]) -> Result<()> {
    ensure!(!prompt.contains("berth8"), "the prompt has a tool that nobody has searched for");
    for text in ["berth7.", "tides-of-3"].iter().chain(texts) {
        ensure!(prompt.contains(text), "the prompt lacks {text}");
    }
    Ok(())
}

#[test]
#[ignore = "needs the agents: make verify-clients"]
fn claude_code_completes_a_task_and_goes_on_after_a_refused_image() -> Result<()> {
    const PNG: &str =
        "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNkYAAAAAYAAjCB0C8AAAAASUVORK5CYII=";
    let desk = Desk::start()?;
    let settings =
        json!({ "env": { "ANTHROPIC_AUTH_TOKEN": "of-another-provider", "ANTHROPIC_MODEL": "another" } })
            .to_string();
    desk.write(".claude/settings.json", &settings)?;
    let servers = format!("--mcp-config={}", json!({ "mcpServers": { "ports": mcp_server()? } }));
    let calls = [
        call("ToolSearch", &json!({ "query": "select:mcp__ports__port_7,WebSearch", "max_results": 2 })),
        call("mcp__ports__port_7", &json!({ "day": 3 })),
        call("Read", &json!({ "file_path": desk.path("harbour/depth.txt") })),
        call("WebSearch", &json!({ "query": "low water" })),
    ];
    let arguments = [&servers, "--allowedTools=Bash,Read,WebSearch,mcp__ports", "--print"];
    let (prompt, turns) = desk.work("claude", &arguments, &calls, "Bash", "command")?;
    check(&prompt, &["Use-metres.", "web_search is not available"])?;
    println!("turns between compactions: {turns:?}");
    assert_eq!(fs::read_to_string(desk.path(".claude/settings.json"))?, settings);
    assert!(
        desk.run("claude --no-tool-search", &[&servers, "--print", "Hello."], &[], "")?[0][0]
            .contains("berth8")
    );

    let image =
        json!([{ "type": "image", "source": { "type": "base64", "media_type": "image/png", "data": PNG } }]);
    let lines = [image, json!("Forget-the-picture.")]
        .map(|content| json!({ "type": "user", "message": { "role": "user", "content": content } }));
    let arguments = ["--print", "--verbose", "--input-format=stream-json", "--output-format=stream-json"];
    let runs = desk.run("claude", &arguments, &[], &format!("{}\n{}\n", lines[0], lines[1]))?;
    assert!(runs[0].last().is_some_and(|prompt| prompt.contains("Forget-the-picture.")));
    Ok(())
}

#[test]
#[ignore = "needs the agents: make verify-clients"]
fn claude_code_gets_each_of_four_parallel_reads_behind_its_own_call() -> Result<()> {
    const FILES: [&str; 4] = ["north", "east", "south", "west"];
    let desk = Desk::start()?;

    // The hook delays the read of the first file, so Claude Code sends that result last.
    let delay = json!({ "type": "command", "command": "if grep -q north.txt; then sleep 3; fi" });
    let settings = json!({ "hooks": { "PreToolUse": [{ "matcher": "Read", "hooks": [delay] }] } });
    desk.write(".claude/settings.json", &settings.to_string())?;

    let mut answer = String::new();
    for name in FILES {
        let file = format!("{name}.txt");
        desk.write(&file, &format!("text-of-{name}"))?;

        let with_reasoning = call("Read", &json!({ "file_path": desk.path(&file) }));
        answer.push_str(with_reasoning.split_once("</think>").context("a call")?.1);
    }

    let runs = desk.run("claude", &["--allowedTools=Read", "--print", "Compare the four."], &[answer], "")?;
    let prompt = runs[0].last().context("a prompt")?;

    // The template writes no ids, so a result belongs to the call in the same position.
    let calls = prompt.split("<function=Read>").skip(1);
    let results = prompt.split("[tool]").skip(1);
    let pairs: Vec<(&str, &str)> = calls.zip(results).collect();
    assert_eq!(pairs.len(), FILES.len());

    for (name, (call, result)) in FILES.iter().zip(pairs) {
        assert!(call.contains(&format!("{name}.txt")), "the call of {name} is {call}");
        assert!(result.contains(&format!("text-of-{name}")), "the result of {name} is {result}");
    }

    Ok(())
}

#[test]
#[ignore = "needs the agents: make verify-clients"]
fn codex_completes_a_task_with_a_patch_and_another_agent() -> Result<()> {
    let desk = Desk::start()?;
    let mut server = mcp_server()?;
    server["default_tools_approval_mode"] = json!("approve");
    let config = toml::to_string(&json!({ "model": "another", "mcp_servers": { "ports": server } }))?;
    desk.write(".codex/config.toml", &config)?;

    let patch = "*** Begin Patch\n*** Update File: harbour/depth.txt\n@@\n-nine\n+ten\n*** End Patch";
    let calls = [
        call("tool_search", &json!({ "query": "berth7", "limit": 1 })),
        call("mcp__ports__port_7", &json!({ "day": 3 })),
        call("apply_patch", &json!({ "input": patch })),
        call(
            "collaboration__spawn_agent",
            &json!({ "task_name": "flood", "message": "Find-the-flood", "fork_turns": "none" }),
        ),
        call("collaboration__wait_agent", &json!({ "timeout_ms": 10_000 })),
    ];

    let (prompt, turns) = desk.work("codex", &CODEX, &calls, "exec_command", "cmd")?;
    check(&prompt, &["You are a coding agent in Codex", "Flood-at-noon"])?;
    println!("turns between compactions: {turns:?}");
    assert_eq!(fs::read_to_string(desk.path("harbour/depth.txt"))?, "ten\n");

    let runs = desk.run("codex --no-tool-search", &[&CODEX[..], &["Hello."]].concat(), &[], "")?;
    assert!(runs[0][0].contains("berth8"));

    Ok(())
}

#[test]
#[ignore = "needs the agents: make verify-clients"]
fn opencode_completes_a_task() -> Result<()> {
    let desk = Desk::start()?;
    let read = call("read", &json!({ "filePath": desk.path("harbour/depth.txt") }));
    let (prompt, turns) = desk.work("opencode", &["run"], &[read], "bash", "command")?;
    assert!(prompt.contains("Use-metres."));
    println!("turns between compactions: {turns:?}");
    Ok(())
}
