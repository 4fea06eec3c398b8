//! Tests the examples of the manual with the binary's own parsers: command lines, deployment files and configurations.
#![expect(clippy::disallowed_methods, reason = "the tests read the files of the repository")]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use anyhow::{Context, Result, bail};
use clap::CommandFactory;
use clap::error::ErrorKind;
use helixflow_chaos::experiment::Experiment;
use helixflow_coordinator::CoordinatorConfig;
use helixflow_env::{Env, config};
use helixflow_model::Recipe;
use helixflow_node::NodeConfig;
use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag};
use regex::Regex;
use toml::{Table, Value};

use crate::Cli;
use crate::commands::compliance::policies::Policies;
use crate::commands::deployment::file::DeploymentFile;

/// Values for the placeholders of arguments that are not plain text.
const PLACEHOLDERS: [(&str, &str); 7] = [
    ("HOST:PORT", "host-1:7100"),
    ("ID", "1"),
    ("N", "1"),
    ("NODE", "node-1"),
    ("REGION", "eu-1"),
    ("SECONDS", "1"),
    ("TENANT", "acme"),
];

/// The start of a `helixflow` command in a shell line. The group captures the rest of the line.
static START: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?:^(?:\$ )?(?:\w+=(?:\$\(.*\)|\S*) )*|\$\(|&& |while |release/|-- | {4})helixflow (.*)")
        .unwrap()
});
/// The end of a command: a comment, a pipe, a redirection or another command.
static END: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"( #| [|>&]|[;)]).*").unwrap());

/// A code block with its language, or a code span.
struct Example {
    place: String,
    language: Option<String>,
    text: String,
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the examples of all pages but the CLI reference, which is generated from the parser.
fn examples() -> Result<Vec<Example>> {
    let mut pages = vec!["README.md".to_owned(), "CONTRIBUTING.md".to_owned(), "docs".to_owned()];
    let mut all = Vec::new();
    while let Some(page) = pages.pop() {
        if let Ok(entries) = fs::read_dir(root().join(&page)) {
            pages.extend(entries.flatten().map(|entry| format!("{page}/{}", entry.file_name().display())));
        } else if Path::new(&page).extension() == Some("md".as_ref()) && page != "docs/reference/cli.md" {
            all.extend(examples_of(&page, &fs::read_to_string(root().join(&page))?));
        }
    }

    Ok(all)
}

fn examples_of(page: &str, text: &str) -> Vec<Example> {
    let mut all = Vec::new();
    let mut events = Parser::new_ext(text, Options::ENABLE_TABLES).into_offset_iter();
    while let Some((event, range)) = events.next() {
        let (language, code) = match event {
            Event::Code(code) => (None, code.into_string()),
            Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(language))) => {
                let lines = events.by_ref().map_while(|(event, _)| match event {
                    Event::Text(line) => Some(line.into_string()),
                    _ => None,
                });
                (Some(language.into_string()), lines.collect())
            }
            _ => continue,
        };

        let place = format!("{page}:{}", text[..range.start].matches('\n').count() + 1);
        all.push(Example { place, language, text: code });
    }

    all
}

/// Returns the arguments of each `helixflow` command in an example. Sentences often leave out the program's name.
fn command_lines(example: &Example, cli: &clap::Command) -> Vec<String> {
    let text = example.text.replace("\\\n", " ");
    let mut found: Vec<_> = match example.language.as_deref() {
        None | Some("" | "sh" | "console") => {
            text.lines().filter_map(|line| Some(START.captures(line)?[1].to_owned())).collect()
        }
        Some(_) => Vec::new(),
    };

    let first = text
        .split_once(' ')
        .filter(|(_, rest)| rest.starts_with(|c: char| c == '-' || c.is_ascii_lowercase()));
    if example.language.is_none() && first.is_some_and(|(name, _)| cli.find_subcommand(name).is_some()) {
        found.push(text);
    }

    found.iter().map(|line| END.replace(line, "").replace('…', "")).collect()
}

/// A command in a sentence may lack required arguments and the values of its options.
fn check_command(cli: &mut clap::Command, line: &str, is_whole: bool) -> Result<()> {
    let words = shlex::split(line).context("unbalanced quotes")?.into_iter().map(|word| {
        let word = word.trim_matches(['[', ']']);
        PLACEHOLDERS.iter().find(|(name, _)| *name == word).map_or(word, |(_, value)| value).to_owned()
    });
    let Err(error) = cli.try_get_matches_from_mut(["helixflow".to_owned()].into_iter().chain(words)) else {
        return Ok(());
    };

    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => Ok(()),
        ErrorKind::MissingRequiredArgument | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
            if !is_whole =>
        {
            Ok(())
        }
        ErrorKind::InvalidValue if !is_whole && error.to_string().contains("none was supplied") => Ok(()),
        _ => Err(error.into()),
    }
}

fn merge(base: &mut Table, part: Table) {
    for (key, value) in part {
        match (base.get_mut(&key), value) {
            (Some(Value::Table(inner)), Value::Table(value)) => merge(inner, value),
            (_, value) => drop(base.insert(key, value)),
        }
    }
}

/// Accepts a whole recipe or experiment, or a part of a daemon's configuration.
fn check_toml(place: &str, text: &str) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let disk = Env::real().disk;
    let disk = disk.as_ref();
    let file = folder.path().join("settings.toml");

    let within = |example: &str| {
        let mut whole: Table = fs::read_to_string(root().join(example))?.parse()?;
        merge(&mut whole, text.parse()?);
        let path = folder.path().join("daemon");
        fs::write(&path, whole.to_string())?;
        anyhow::Ok(path)
    };

    fs::write(&file, text)?;

    // Policies accept any key that their code has as a word, so only their own page is read that way.
    if place.contains("compliance") {
        return Policies::load(disk, Some(folder.path())).map(drop);
    }

    let attempts: [Result<()>; 4] = [
        CoordinatorConfig::load(disk, &within("cluster-configs/coordinator.toml")?)
            .map(drop)
            .map_err(Into::into),
        NodeConfig::load(disk, &within("cluster-configs/node.toml")?).map(drop).map_err(Into::into),
        config::read::<Recipe>(disk, &file)
            .map_err(Into::into)
            .and_then(|recipe| recipe.check("example").map_err(anyhow::Error::msg)),
        Experiment::read(disk, &file).map(drop).map_err(Into::into),
    ];
    if attempts.iter().all(Result::is_err) {
        bail!("{}", attempts.map(|attempt| format!("\n  {:#}", attempt.unwrap_err())).concat());
    }

    Ok(())
}

/// Returns the outcome for each command line and each file of the examples. The values of the Helm chart have tests of their own.
fn check_all(examples: &[Example]) -> Vec<Result<()>> {
    let mut cli = Cli::command();
    let mut outcomes = Vec::new();
    for example @ Example { place, language, text } in examples {
        for line in command_lines(example, &cli) {
            // That variable takes the place of a required option.
            let is_whole = language.is_some() && !text.contains("HELIXFLOW_JOIN_TOKEN=");
            let outcome = check_command(&mut cli, &line, is_whole);
            outcomes.push(outcome.with_context(|| format!("{place}: helixflow {line}")));
        }

        let outcome = match language.as_deref() {
            Some("toml") => check_toml(place, text),
            Some("yaml") if text.starts_with("deployments:") => {
                DeploymentFile::parse(place, text.clone().into_bytes()).map(drop)
            }
            _ => continue,
        };
        outcomes.push(outcome.with_context(|| place.clone()));
    }

    outcomes
}

#[test]
fn the_binary_accepts_every_command_and_file_of_the_manual() -> Result<()> {
    let outcomes = check_all(&examples()?);
    let failures: Vec<_> =
        outcomes.iter().filter_map(|outcome| Some(format!("{:#}", outcome.as_ref().err()?))).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(outcomes.len() > 400, "only {} examples were found", outcomes.len());
    Ok(())
}

#[test]
fn each_kind_of_mistake_in_an_example_is_found() {
    for page in [
        "Run `helixflow modle list`.",
        "Run `model add --replica 2`.",
        "| a |\n|---|\n| `helixflow node drain --forced NODE` |",
        "```sh\nhelixflow model add\n```",
        "```console\n$ export KEY=$(helixflow key make acme)\n```",
        "```sh\nA=$(cat a) helixflow chat \\\n  --tempo 1 # fast\n```",
        "1. Run:\n\n    ```sh\n    helixflow model scale m many\n    ```",
        "```yaml\ndeployments:\n  m: {replica: 2}\n```",
        "```toml\n[backups]\nstore = \"s3://b/f\"\ninterval = 900\n```",
    ] {
        assert!(matches!(check_all(&examples_of("page", page))[..], [Err(_)]), "{page}");
    }
}
