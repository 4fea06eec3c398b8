//! Loads and evaluates the Rego policies, both built-in and custom.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, bail, ensure};
use helixflow_env::{Disk, config};
use regorus::Engine;
use serde::de::DeserializeOwned;
use serde::{Serialize, Serializer};
use serde_json::json;

use super::evidence::Evidence;
use super::reports::sha256;

macro_rules! built_in {
    ($($file:literal),*) => {
        [$(($file, include_str!(concat!("../../../policies/", $file)))),*]
    };
}

const BUILT_IN: [(&str, &str); 8] = built_in![
    "access.rego",
    "audit_trail.rego",
    "backups.rego",
    "completeness.rego",
    "encryption.rego",
    "key_rotation.rego",
    "residency.rego",
    "retention.rego"
];
const SETTINGS: (&str, &str) = built_in!["settings.toml"][0];
/// A package below this one is a policy; others are libraries.
const PACKAGE: &str = "data.helixflow.";

pub(crate) struct Policies {
    engine: Engine,
    names: BTreeSet<String>,
    /// The SHA-256 of each file, by its name.
    pub(super) digests: BTreeMap<String, String>,
    pub(super) settings: toml::Table,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Passed,
    Failed,
    /// It is violated, and the settings accept that.
    Exempt,
}

impl Verdict {
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Failed => "failed",
            Self::Exempt => "exempt",
        }
    }
}

impl Serialize for Verdict {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

#[derive(Debug, Serialize)]
pub(super) struct PolicyResult {
    pub(super) policy: String,
    pub(super) title: String,
    /// The criteria of SOC 2 and the articles of the GDPR that it gives evidence for.
    pub(super) controls: Vec<String>,
    pub(super) verdict: Verdict,
    pub(super) violations: Vec<String>,
    pub(super) exemption: Option<String>,
    /// The lists of the evidence that it reads.
    evidence: Vec<String>,
}

impl Policies {
    /// Returns the built-in policies and settings, with those of a folder over them.
    pub(crate) fn load(disk: &dyn Disk, folder: Option<&Path>) -> anyhow::Result<Self> {
        let mut files: BTreeMap<String, String> =
            BUILT_IN.map(|(name, text)| (name.into(), text.into())).into();
        let mut settings: toml::Table = SETTINGS.1.parse()?;

        if let Some(folder) = folder {
            let own =
                read_folder(disk, folder).with_context(|| format!("--policies {}", folder.display()))?;
            files.extend(own);
        }

        if let Some(own) = files.remove(SETTINGS.0) {
            for (key, value) in own.parse::<toml::Table>().context(SETTINGS.0)? {
                // Rego would compare a text with a number without complaint.
                if let Some(usual) = settings.get(&key).filter(|usual| !usual.same_type(&value)) {
                    bail!("{}: {key} must be of the type {}", SETTINGS.0, usual.type_str());
                }

                let is_read = |text: &String| {
                    text.split(|c: char| !c.is_alphanumeric() && c != '_').any(|word| word == key)
                };
                ensure!(
                    settings.contains_key(&key) || files.values().any(is_read),
                    "{}: no policy reads {key}",
                    SETTINGS.0
                );

                settings.insert(key, value);
            }
        }

        let digests = files.iter().map(|(file, text)| (file.clone(), sha256(text.as_bytes()))).collect();
        let mut engine = Engine::new();
        let mut names = BTreeSet::new();
        for (file, text) in files {
            let package =
                engine.add_policy(file.clone(), text).with_context(|| format!("{file} is not valid Rego"))?;
            if let Some(name) = package.strip_prefix(PACKAGE) {
                ensure!(
                    names.insert(name.to_owned()),
                    "two files have the policy {name}: name yours {name}.rego"
                );
            } else {
                ensure!(
                    package.starts_with("data.lib"),
                    "{file}: name its package helixflow.NAME, or lib.NAME if it is not a policy"
                );
            }
        }

        engine.add_data_json(&json!({ "settings": settings }).to_string())?;
        Ok(Self { engine, names, digests, settings })
    }

    pub(super) fn evaluate(&self, evidence: &Evidence) -> anyhow::Result<Vec<PolicyResult>> {
        let mut engine = self.engine.clone();
        engine.set_input_json(&serde_json::to_string(evidence)?)?;

        let exempt = self.settings.get("exempt").cloned().map(toml::Value::try_into).transpose();
        let exempt: BTreeMap<String, String> =
            exempt.context("settings.toml: each exemption needs a reason as a string")?.unwrap_or_default();
        if let Some(unknown) = exempt.keys().find(|name| !self.names.contains(*name)) {
            bail!("settings.toml exempts {unknown}, which is not a policy");
        }

        let evaluate = |policy: &String| {
            let violations: BTreeSet<String> = rule(&mut engine, policy, "violations")?;
            let exemption = exempt.get(policy).cloned();
            let verdict = match (violations.is_empty(), &exemption) {
                (true, _) => Verdict::Passed,
                (false, None) => Verdict::Failed,
                (false, Some(_)) => Verdict::Exempt,
            };

            Ok(PolicyResult {
                title: rule(&mut engine, policy, "title")?,
                controls: rule(&mut engine, policy, "controls")?,
                evidence: rule(&mut engine, policy, "evidence")?,
                violations: violations.into_iter().collect(),
                policy: policy.clone(),

                verdict,
                exemption,
            })
        };
        self.names.iter().map(evaluate).collect()
    }
}

fn read_folder(disk: &dyn Disk, folder: &Path) -> anyhow::Result<Vec<(String, String)>> {
    let mut files = Vec::new();
    for path in disk.list(folder)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        // Editors and macOS leave hidden files beside the real ones.
        if !name.starts_with('.') && (name.ends_with(".rego") || name == SETTINGS.0) {
            let text = disk.read(&path).and_then(config::decode).with_context(|| name.clone())?;
            files.push((name, text.replace("\r\n", "\n")));
        }
    }

    ensure!(!files.is_empty(), "it has no *.rego and no {}", SETTINGS.0);

    Ok(files)
}

fn rule<T: DeserializeOwned>(engine: &mut Engine, policy: &str, rule: &str) -> anyhow::Result<T> {
    let mut read = || {
        let value = engine.eval_rule(format!("{PACKAGE}{policy}.{rule}"))?;
        ensure!(value != regorus::Value::Undefined, "it is undefined");
        Ok(serde_json::from_str(&value.to_json_str()?)?)
    };

    read().with_context(|| {
        format!(
            "the rule `{rule}` of the policy {policy} has no valid result: see docs/operate/compliance.md"
        )
    })
}

#[cfg(test)]
mod tests {
    use helixflow_env::Env;
    use serde_json::Value;

    use super::*;

    const DAY: i64 = 86_400_000;
    const NOW: i64 = 20_000 * DAY;

    fn sound() -> Value {
        json!({
            "cluster": { "name": "alpha", "now_unix_ms": NOW, "records_since_unix_ms": 0 },
            "api_keys": [{ "id": "k", "tenant": "acme", "expires_unix_ms": NOW + 400 * DAY }],
            "backup_stores": [{
                "name": "backups", "interval_s": 900, "retention_days": 30, "oldest_unix_ms": NOW - 31 * DAY,
                "newest_unix_ms": NOW - DAY, "restore_error": null,
            }],
            "cluster_keys": [{ "name": "certificate authority", "since_unix_ms": NOW - 400 * DAY }],
            "coordinators": [{
                "name": "coordinator-1", "requires_tls": true, "local_plaintext": false, "records_usage": true,
                "takes_backups": true, "answer_lifetime_s": null,
                "connections": [{ "to": "Redis", "encrypted": true, "local": false }, { "to": "Consul", "encrypted": false, "local": true }],
            }],
            "join_tokens": [{ "role": "node", "expires_unix_ms": NOW + 30 * DAY }],
            "kv_cache_disks": [{ "name": "node-1", "max_age_s": 86_400, "oldest_unix_ms": NOW - DAY, "exposed": false }],
            "networked_engines": [],
            "problems": [],
            "record_stores": [
                { "name": "database", "retention_days": 400, "oldest_unix_ms": NOW - 401 * DAY, "key_since_unix_ms": NOW, "warnings": [] },
                { "name": "files", "retention_days": 365, "oldest_unix_ms": null, "full": false, "warnings": [] },
            ],
            "replicas": [{ "id": "replica-1", "model": "m", "regions": ["us-1"], "permitted_regions": [] }],
            "restricted_usage": [{
                "tenant": "acme", "place": "files", "kept_in": "eu-1", "served_in": ["eu-1"], "permitted_then": ["eu-1"], "permitted_now": ["eu-1"],
            }],
        })
    }

    /// Returns the policies that fail with these files of an operator.
    fn failed(evidence: Value, files: &[(&str, &str)]) -> anyhow::Result<String> {
        let env = Env::simulated(1);
        let folder = Path::new("/policies");
        env.disk.create_dir_all(folder)?;
        files
            .iter()
            .try_for_each(|(name, text)| env.disk.write_durably(&folder.join(name), text.as_bytes()))?;

        let policies = Policies::load(env.disk.as_ref(), (!files.is_empty()).then_some(folder))?;
        let results = policies.evaluate(&serde_json::from_value(evidence)?)?;
        let failed = results.into_iter().filter(|result| result.verdict == Verdict::Failed);
        Ok(failed.map(|result| result.policy).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn each_rule_fails_its_policy_and_no_other() {
        assert_eq!(failed(sound(), &[]).unwrap(), "");

        for (fact, value, policies) in [
            ("/coordinators/0/requires_tls", json!(false), "access encryption"),
            ("/coordinators/0/local_plaintext", json!(true), "access"),
            ("/join_tokens/0/expires_unix_ms", json!(NOW + 31 * DAY), "access"),
            ("/coordinators/0/records_usage", json!(false), "audit_trail"),
            ("/record_stores/1/retention_days", json!(364), "audit_trail"),
            ("/record_stores/1/warnings", json!(["damaged"]), "audit_trail"),
            ("/record_stores/1/full", json!(true), "audit_trail"),
            ("/coordinators/0/takes_backups", json!(false), "backups"),
            ("/backup_stores/0/newest_unix_ms", json!(NOW - DAY - 1), "backups"),
            ("/backup_stores/0/newest_unix_ms", Value::Null, "backups"),
            ("/backup_stores/0/restore_error", json!("damaged"), "backups"),
            ("/problems", json!([{ "place": "coordinator-2", "problem": "silent" }]), "completeness"),
            ("/coordinators/0/connections/0/encrypted", json!(false), "encryption"),
            ("/coordinators/0/connections/1/local", json!(false), "encryption"),
            ("/cluster_keys/0/since_unix_ms", json!(NOW - 401 * DAY), "key_rotation"),
            ("/record_stores/0/key_since_unix_ms", json!(NOW - 401 * DAY), "key_rotation"),
            ("/api_keys/0/expires_unix_ms", Value::Null, "key_rotation"),
            ("/api_keys/0/expires_unix_ms", json!(NOW + 401 * DAY), "key_rotation"),
            ("/restricted_usage/0/served_in", json!(["eu-1", "us-1"]), "residency"),
            ("/restricted_usage/0/kept_in", json!("us-1"), "residency"),
            ("/replicas/0/permitted_regions", json!(["eu-1"]), "residency"),
            ("/record_stores/0/retention_days", json!(401), "retention"),
            ("/record_stores/0/oldest_unix_ms", json!(NOW - 403 * DAY), "retention"),
            ("/backup_stores/0/oldest_unix_ms", json!(NOW - 33 * DAY), "retention"),
            ("/kv_cache_disks/0/exposed", json!(true), "access"),
            ("/kv_cache_disks/0/max_age_s", json!(401 * 86_400), "retention"),
            ("/kv_cache_disks/0/oldest_unix_ms", json!(NOW - 3 * DAY), "retention"),
            ("/coordinators/0/answer_lifetime_s", json!(401 * 86_400), "retention"),
        ] {
            let mut evidence = sound();
            *evidence.pointer_mut(fact).unwrap() = value;
            assert_eq!(failed(evidence, &[]).unwrap(), policies, "{fact}");
        }
    }

    #[test]
    fn a_firewall_closes_the_ports_of_engines_but_does_not_encrypt() {
        for (purpose, is_behind_firewall, policies) in [
            ("group", false, "access encryption"),
            ("prefill", false, "access encryption"),
            ("pulls", false, "access encryption"),
            ("own_flags", false, "access encryption"),
            ("rendezvous", false, "access"),
            ("group", true, "encryption"),
            ("external", false, "encryption"),
        ] {
            let mut evidence = sound();
            evidence["networked_engines"] = json!([{ "node": "node-1", "model": "m", "purpose": purpose, "behind_firewall": is_behind_firewall }]);
            assert_eq!(failed(evidence.clone(), &[]).unwrap(), policies, "{purpose}");

            let exempt =
                [("settings.toml", "exempt.encryption = 'WireGuard'\nexempt.access = 'a private switch'")];
            assert_eq!(failed(evidence, &exempt).unwrap(), "", "{purpose}");
        }
    }

    #[test]
    fn an_operators_files_add_policies_and_change_limits() {
        let own = "\u{feff}package helixflow.own\r\ntitle := \"Zoë's\"\r\ncontrols := []\r\nevidence := []\r\n\
                   violations contains \"no\" if input.cluster.name != data.settings.name\r\n";
        let with = |settings| {
            failed(sound(), &[("own.rego", own), ("._own.rego", "\0"), ("settings.toml", settings)])
        };
        assert_eq!(with("name = 'alpha'").unwrap(), "");
        assert_eq!(with("name = 'beta'\nmax_key_days = 90").unwrap(), "key_rotation own");
        assert_eq!(with("name = 'beta'\nexempt.own = 'it was renamed'").unwrap(), "");
    }

    #[test]
    fn a_mistake_in_them_is_an_error_and_no_pass() {
        for (file, text, named) in [
            ("settings.toml", "max_key_days = '90'", "max_key_days"),
            ("settings.toml", "max_key_day = 90", "max_key_day"),
            ("settings.toml", "exempt.acess = 'typo'", "acess"),
            ("settings.toml", "exempt.access = true", "reason"),
            ("own.rego", "package helixflow.own\nviolations contains", "own.rego"),
            ("own.rego", "package helixflow.own\ntitle := \"t\"", "violations"),
            ("own.rego", "package helixflow.access", "access.rego"),
            ("own.rego", "package own", "helixflow.NAME"),
            ("notes.txt", "", "no *.rego"),
        ] {
            let error = format!("{:#}", failed(sound(), &[(file, text)]).unwrap_err());
            assert!(error.contains(named), "{text}: {error}");
        }
    }
}
