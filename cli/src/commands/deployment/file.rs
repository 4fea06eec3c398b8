//! Reads and writes deployment files, and finds the line of a key for error messages.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context, anyhow, ensure};
use helixflow_coordinator::deployment_keys::DeploymentEntry;
use helixflow_model::{InvalidSetting, PowerScope};
use helixflow_proto::convert::deployment_from_wire;
use helixflow_proto::v1::Deployment;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_saphyr::Spanned;

use crate::commands::power::Watts;

/// The size of the largest file.
pub(super) const MAX_BYTES: usize = 1 << 20;
/// Length of the longest path of keys whose line is remembered. Each inner key repeats it, and no valid file has a longer one.
const MAX_PATH_BYTES: usize = 256;
/// Total size of a file's texts after its aliases are expanded.
const MAX_EXPANDED_BYTES: usize = 16 << 20;

const MAPPING_ADVICE: &str = "indent its keys below it, or write {} for the defaults";

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "the key `deployments`")]
struct Document {
    /// `None` is an error, so that `--prune` with a truncated file does not remove every model.
    deployments: Option<BTreeMap<String, Option<DeploymentEntry>>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    power_budgets: Option<BTreeMap<String, Watts>>,
}

/// A valid deployment file.
#[derive(Debug)]
pub(crate) struct DeploymentFile {
    pub(super) deployments: Vec<Deployment>,
    /// `None` leaves the budgets alone, even with `--prune`.
    pub(super) power_budgets: Option<BTreeMap<String, Watts>>,
    /// The file's name in error messages.
    name: String,
    /// The line of each key, by its path.
    lines: BTreeMap<String, u64>,
}

impl DeploymentFile {
    /// Parses YAML or JSON, and checks all that can be checked without a cluster.
    pub(crate) fn parse(name: &str, bytes: Vec<u8>) -> anyhow::Result<Self> {
        ensure!(
            bytes.len() <= MAX_BYTES,
            "{name} is larger than 1 MiB, which no deployment file is: check the path"
        );

        let text = helixflow_env::config::decode(bytes).with_context(|| name.to_owned())?;
        let mut file = Self {
            power_budgets: None,
            deployments: Vec::new(),
            name: name.to_owned(),
            lines: BTreeMap::new(),
        };

        serde_saphyr::from_str_with_options::<KeyLines>(&text, options())
            .unwrap_or_default()
            .flatten("", &mut file.lines);

        let advice = "write the models under it, as `helixflow export` shows, or `deployments: {}` for none";
        let Document { deployments, power_budgets } = file.read(&text)?;
        for (scope, _) in power_budgets.iter().flatten() {
            scope.parse::<PowerScope>().map_err(|error| {
                file.error(
                    &format!("power_budgets.{scope}"),
                    &format!("is not REGION or REGION/ZONE: {error}"),
                )
            })?;
        }

        file.power_budgets = power_budgets;
        let entries = deployments
            .ok_or_else(|| file.error("deployments", &format!("is missing or empty: {advice}")))?;
        for (name, entry) in entries {
            let entry = entry.unwrap_or_default();
            entry.unset_features().try_for_each(|key| file.check_has_value(&text, &name, key))?;

            let checked = entry.into_deployment(name.clone()).and_then(|deployment| {
                deployment_from_wire(deployment.clone())?.1.check().map(|()| deployment)
            });
            let deployment = checked.map_err(|InvalidSetting { key, problem }| {
                file.error(&format!("deployments.{name}.{key}"), &problem)
            })?;
            file.deployments.push(deployment);
        }

        Ok(file)
    }

    /// Refuses a key with nothing after it, which YAML reads as `null`. The keys below it probably lack their indentation.
    fn check_has_value(&self, text: &str, name: &str, key: &str) -> anyhow::Result<()> {
        let path = format!("deployments.{name}.{key}");
        let line =
            self.lines.get(&path).and_then(|line| text.lines().nth((*line as usize).saturating_sub(1)));
        match line
            .and_then(|line| line.split_once(&format!("{key}:")))
            .map(|(_, rest)| rest.trim().chars().next())
        {
            Some(None | Some('#' | ',' | '}')) if key == "sleep" => {
                Err(self.error(&path, "has no value: write true or false"))
            }
            Some(None | Some('#' | ',' | '}')) => {
                Err(self.error(&path, &format!("has no value: {MAPPING_ADVICE}")))
            }
            _ => Ok(()),
        }
    }

    fn read(&self, text: &str) -> anyhow::Result<Document> {
        let mut key = String::new();
        let document = serde_saphyr::with_deserializer_from_str_with_options(text, options(), |input| {
            serde_path_to_error::deserialize(input).map_err(|error| {
                error.path().to_string().trim_end_matches(['?', '.']).clone_into(&mut key);
                error.into_inner()
            })
        });

        document.map_err(|error| {
            let message = error.render_with_formatter(&serde_saphyr::UserMessageFormatter);

            // The parser blames the value on the line before.
            let has_tab =
                |line: &str| line.trim_start_matches(' ').starts_with('\t') && !line.trim().is_empty();
            if message.contains(" tab")
                && let Some(line) = (1..).zip(text.lines()).find(|(_, line)| has_tab(line))
            {
                return self.error_at(Some(line.0), "", "is indented with a tab: YAML needs spaces");
            }

            // It comes along when an example is copied from a web page.
            let has_nbsp = |line: &str| line.split('#').next().is_some_and(|code| code.contains('\u{a0}'));
            if let Some(line) = (1..).zip(text.lines()).find(|(_, line)| has_nbsp(line)) {
                return self.error_at(
                    Some(line.0),
                    "",
                    "has a no-break space: replace it with a plain space",
                );
            }

            let problem = message.rsplit_once(" at line ").map_or(message.as_str(), |(problem, _)| problem);
            let problem = match problem {
                _ if problem.contains("limits breached") => {
                    "the file is too large with its aliases expanded: split it"
                }
                _ if problem.contains("expected mapping") && key.contains('.') => MAPPING_ADVICE,
                _ => problem,
            };

            let line = self.lines.get(&key).copied().or(error.location().map(|place| place.line()));
            self.error_at(line, &key, problem)
        })
    }

    /// Returns an error about a key, with its line, or else that of the nearest key around it.
    pub(super) fn error(&self, key: &str, problem: &str) -> anyhow::Error {
        let mut around = std::iter::successors(Some(key), |key| Some(key.rsplit_once('.')?.0));
        self.error_at(around.find_map(|key| self.lines.get(key)).copied(), key, problem)
    }

    fn error_at(&self, line: Option<u64>, key: &str, problem: &str) -> anyhow::Error {
        let line = line.map(|line| format!(":{line}")).unwrap_or_default();
        let key = if key.is_empty() { String::new() } else { format!(" {key}:") };
        anyhow!("{}{line}:{key} {problem}\nNothing is changed.", self.name)
    }
}

fn options() -> serde_saphyr::Options {
    let budget = serde_saphyr::budget! { max_total_scalar_bytes: MAX_EXPANDED_BYTES };
    serde_saphyr::options! { strict_booleans: true, with_snippet: false, budget: budget }
}

/// Writes deployments and power budgets as YAML or JSON.
pub(super) fn render(
    deployments: Vec<Deployment>,
    budgets: BTreeMap<String, u32>,
    as_json: bool,
) -> anyhow::Result<String> {
    let entries =
        deployments.into_iter().map(|deployment| (deployment.name.clone(), Some(deployment.into())));
    let power_budgets = (!budgets.is_empty())
        .then(|| budgets.into_iter().map(|(scope, watts)| (scope, Watts(watts))).collect());
    let document = Document { deployments: Some(entries.collect()), power_budgets };

    let options = serde_saphyr::ser_options! { prefer_block_scalars: false, compact_list_indent: false };
    Ok(if as_json {
        serde_json::to_string_pretty(&document)? + "\n"
    } else {
        serde_saphyr::to_string_with_options(&document, options)?
    })
}

/// The keys of any mapping, with their lines.
#[derive(Default)]
struct KeyLines(Vec<(Spanned<String>, KeyLines)>);

impl KeyLines {
    fn flatten(self, prefix: &str, lines: &mut BTreeMap<String, u64>) {
        for (key, inner) in
            self.0.into_iter().filter(|(key, _)| prefix.len() + key.value.len() <= MAX_PATH_BYTES)
        {
            let path = format!("{prefix}{}", key.value);
            inner.flatten(&format!("{path}."), lines);
            lines.insert(path, key.referenced.line());
        }
    }
}

impl<'de> Deserialize<'de> for KeyLines {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(Self::default())
    }
}

/// Implements the methods of a visitor for values that have no keys.
macro_rules! without_keys {
    ($($method:ident($($value:ty)?)),*) => {$(
        fn $method<E>(self $(, _: $value)?) -> Result<Self, E> {
            Ok(self)
        }
    )*};
}

impl<'de> Visitor<'de> for KeyLines {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    without_keys!(
        visit_unit(),
        visit_none(),
        visit_bool(bool),
        visit_i64(i64),
        visit_u64(u64),
        visit_f64(f64),
        visit_str(&str)
    );

    fn visit_seq<A: serde::de::SeqAccess<'de>>(self, mut items: A) -> Result<Self, A::Error> {
        while items.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self, A::Error> {
        std::iter::from_fn(|| members.next_entry().transpose()).collect::<Result<_, _>>().map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL: &str = "\
deployments:
  Qwen/Qwen3-8B-GGUF:Q4_K_M:
  chat: &shared
    model: a/b
    replicas: 3
    gpus: 0.29
    engine: vllm
    engine_args: [--max-num-batched-tokens, 8192, --dtype=half, '{\"a\": 1}']
    context: 4096
    tool_call_parser: qwen-xml
    reasoning_parser: none
    regions: no
    node_selector: {generation: 1.10, spot: true}
    aliases:
      - gpt-4.1
    tenants: [acme]
    priority: -2
    max_staleness_s: 0
    any_numerics: false
    fallback: small
    rollout: {max_unavailable: 0, canary_percent: 10, canary_replicas: 2, rollback_on_regression: true, max_slowdown_percent: 20}
  copy:
    <<: *shared
    aliases: []
    gpus: 2
  elastic:
    autoscaling:
      min: 0
      max: 4
      time_per_token_ms: 50
";

    fn parse(text: impl Into<Vec<u8>>) -> anyhow::Result<Vec<Deployment>> {
        DeploymentFile::parse("f.yaml", text.into()).map(|file| file.deployments)
    }

    #[test]
    fn values_keep_their_spelling_and_an_export_reads_the_same() {
        let all = parse(FULL).unwrap();
        assert_eq!((all[0].model.as_str(), all[0].replicas), ("Qwen/Qwen3-8B-GGUF:Q4_K_M", Some(1)));
        assert_eq!(
            (all[1].gpu_thousandths, all[1].node_selector["generation"].as_str(), &all[1].regions[0]),
            (290, "1.10", &"no".to_owned())
        );

        assert_eq!(
            (all[2].gpu_thousandths, all[2].launch.as_ref().unwrap().engine_args[1].as_str()),
            (2000, "8192")
        );

        for as_json in [false, true] {
            assert_eq!(
                parse(render(all.clone(), [("eu/a".to_owned(), 900)].into(), as_json).unwrap()).unwrap(),
                all
            );
            assert_eq!(parse(render(Vec::new(), BTreeMap::new(), as_json).unwrap()).unwrap(), []);
        }
    }

    #[test]
    fn a_file_reads_the_same_however_it_was_saved() {
        let crlf = FULL.replace('\n', "\r\n");
        let utf16 =
            |bytes: fn(u16) -> [u8; 2]| format!("\u{feff}{crlf}").encode_utf16().flat_map(bytes).collect();
        let texts = [
            crlf.clone(),
            format!("\u{feff}{crlf}"),
            FULL.replace('\n', "\r"),
            FULL.replace('\n', " \t\n\n"),
            FULL.trim_end().to_owned(),
            format!("# Modèles\n---\n{FULL}...\n"),
            FULL.replace("replicas: 3", "replicas: 3 # three"),
        ];

        for bytes in texts
            .map(String::into_bytes)
            .into_iter()
            .chain([utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)])
        {
            assert_eq!(
                parse(bytes.clone()).unwrap(),
                parse(FULL).unwrap(),
                "{}",
                String::from_utf8_lossy(&bytes)
            );
        }
    }

    #[test]
    fn numbers_and_booleans_may_stand_in_quotes() {
        let values = ["3", "0.29", "4096", "-2", "0", "false", "10", "2", "4", "50"];
        for quote in ['"', '\''] {
            let quoted = values.iter().fold(FULL.to_owned(), |text, value| {
                ['\n', ',', '}'].iter().fold(text, |text, end| {
                    text.replace(&format!(": {value}{end}"), &format!(": {quote}{value}{quote}{end}"))
                })
            });
            assert!(quoted.contains(&format!("max: {quote}4")), "{quoted}");
            assert_eq!(parse(quoted).unwrap(), parse(FULL).unwrap());
        }

        let replicas =
            |value| parse(format!("deployments: {{m: {{replicas: {value}}}}}")).map(|all| all[0].replicas);
        assert_eq!(
            ["0x10", "null", "' 2'"].map(|value| replicas(value).unwrap()),
            [Some(16), Some(1), Some(2)]
        );
        assert!(parse("deployments:\n  m:\n    lora: null\n    prefill: ~\n").is_ok());

        for wrong in ["''", "'2 # x'", "'1.5'", "'null'", "[2]"] {
            assert!(replicas(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn long_texts_are_not_multiplied() {
        let long = "k".repeat(60_000);
        let mut lines = BTreeMap::new();
        let text = format!("a: 1\n? {long}\n: {{b: 1, c: 1}}\n");
        serde_saphyr::from_str::<KeyLines>(&text).unwrap().flatten("", &mut lines);
        assert_eq!(lines, [("a".to_owned(), 1)].into());

        let entries: String = (0..300).map(|number| format!("  m{number}: {{model: *long}}\n")).collect();
        let error = parse(format!("deployments:\n  a: {{model: &long {long}}}\n{entries}")).unwrap_err();
        assert!(error.to_string().contains("aliases"), "{error:.300}");
    }

    #[test]
    fn a_mistake_is_reported_with_its_line_and_key() {
        let mut wrong = Vec::new();
        for (old, new, start, advice) in [
            ("replicas: 3", "prefill:\n    replicas: 3", "5: deployments.chat.prefill:", "indent"),
            ("replicas: 3", "lora: # max_rank: 8", "5: deployments.chat.lora:", "{}"),
            ("replicas: 3", "lora: true", "5: deployments.chat.lora:", "{}"),
            ("replicas: 3", "autoscaling:", "5: deployments.chat.autoscaling:", "no value"),
            ("replicas: 3", "sleep:", "5: deployments.chat.sleep:", "true or false"),
            ("replicas: 3", "replica: 3", "5: deployments.chat.replica:", "replicas"),
            ("replicas: 3", "replicas: -1", "5: deployments.chat.replicas:", "whole number"),
            ("replicas: 3", "model: c/d", "5: deployments.chat", "duplicate"),
            ("    replicas", "\treplicas", "5:", "tab"),
            ("replicas: 3", "replicas:\u{a0}3", "5:", "no-break space"),
            ("gpus: 0.29", "gpus: 1.5", "6: deployments.chat.gpus:", "share of one GPU"),
            ("context: 4096", "context: 32k", "9: deployments.chat.context:", "whole number"),
            ("context: 4096", "quantize: int4", "9: deployments.chat.quantize:", "q8_0"),
            ("qwen-xml", "qwen", "10: deployments.chat.tool_call_parser:", "qwen-xml"),
            ("regions: no", "regions: a, b", "12: deployments.chat.regions:", "[a, b]"),
            ("[acme]", "[]", "16: deployments.chat.tenants:", "[_nobody]"),
            ("[acme]", "\n    # - acme", "16: deployments.chat.tenants:", "[_nobody]"),
            ("[acme]", "null", "16: deployments.chat.tenants:", "[_nobody]"),
            ("[acme]", "''", "16: deployments.chat.tenants:", "tenant"),
            ("percent: 10", "percent: 100", "21: deployments.chat.rollout.canary_percent:", "1 to 99"),
            ("  copy:", "  a copy:", "22: deployments.a copy.name:", "letters"),
            ("min: 0", "min: 5", "28: deployments.elastic.autoscaling.min:", "at most the maximum, 4"),
            ("max: 4", "queue_time_ms: 4", "27: deployments.elastic.autoscaling.max:", "most replicas"),
            ("elastic:", "elastic:\n    replicas: 2", "27: deployments.elastic.replicas:", "autoscaling"),
            ("deployments:", "models:", "1: models:", "deployments"),
        ] {
            let error = parse(FULL.replacen(old, new, 1).replace('\n', "\r\n")).unwrap_err().to_string();
            if !error.starts_with(&format!("f.yaml:{start}")) || !error.contains(advice) {
                wrong.push(format!("{new}: {error}"));
            }
        }

        assert_eq!(wrong, [""; 0]);
    }

    #[test]
    fn a_file_without_deployments_is_refused_rather_than_taken_for_an_empty_list() {
        for text in [
            "",
            "# nothing\n",
            "deployments:\n",
            "deployments:\n  - name: a\n",
            "deployments: {}\n---\ndeployments: {}\n",
        ] {
            assert!(parse(text).is_err(), "{text:?}");
        }
    }
}
