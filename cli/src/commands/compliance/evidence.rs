//! Compliance evidence: the `input` document of the policies.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context;
use helixflow_env::{Disk, config};
use helixflow_proto::v1::{CollectEvidenceRequest, Finding};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::context::endpoint::Target;
use crate::output::progress::Progress;

/// The lists of the evidence. Each is present, if empty: a policy that reads what is absent would pass.
const LISTS: [&str; 9] = [
    "api_keys",
    "backup_stores",
    "cluster_keys",
    "coordinators",
    "join_tokens",
    "problems",
    "record_stores",
    "replicas",
    "restricted_usage",
];

/// The lists that earlier reports lack: the disk tiers before release 0.1.5, and the engines before 0.1.6.
const LATER_LISTS: [&str; 2] = ["kv_cache_disks", "networked_engines"];

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Evidence {
    pub(super) cluster: Cluster,
    #[serde(flatten)]
    lists: BTreeMap<String, Vec<Value>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Cluster {
    name: String,
    pub(super) now_unix_ms: i64,
    records_since_unix_ms: i64,
}

impl Evidence {
    pub(super) fn collect(
        target: &Target,
        since_unix_ms: i64,
        previous_report: String,
    ) -> anyhow::Result<Self> {
        let connection = target.open()?;
        let _progress = Progress::new("collecting evidence", "{spinner} {prefix} {elapsed}");
        let request = CollectEvidenceRequest { since_unix_ms, previous_report };
        let mut findings = connection.wait(connection.client.collect_evidence(request))?;
        let mut lists: BTreeMap<String, Vec<Value>> =
            LISTS.into_iter().chain(LATER_LISTS).map(|name| (name.to_owned(), Vec::new())).collect();

        while let Some(Finding { place, problem, section, documents, .. }) =
            connection.wait(findings.next())?
        {
            if !problem.is_empty() {
                lists
                    .entry("problems".to_owned())
                    .or_default()
                    .push(json!({ "place": place, "problem": problem }));
            }
            for document in documents {
                lists.entry(section.clone()).or_default().push(serde_json::from_str(&document)?);
            }
        }

        let cluster = lists.remove("cluster").and_then(|mut cluster| cluster.pop()).unwrap_or_default();
        Ok(Self {
            cluster: serde_json::from_value(cluster)
                .context("the evidence lacks the cluster's description")?,
            lists,
        })
    }

    pub(super) fn of_report(disk: &dyn Disk, path: &Path) -> anyhow::Result<Self> {
        let read = || {
            let mut report: BTreeMap<String, Value> =
                serde_json::from_str(&config::decode(disk.read(path)?)?)?;
            let mut evidence: Self =
                serde_json::from_value(report.remove("evidence").context("it has no evidence")?)?;
            for name in LATER_LISTS {
                evidence.lists.entry(name.to_owned()).or_default();
            }

            match LISTS.into_iter().find(|name| !evidence.lists.contains_key(*name)) {
                Some(missing) => anyhow::bail!("its evidence lacks {missing}"),
                None => Ok(evidence),
            }
        };
        read().with_context(|| format!("{} is not a report of `helixflow compliance check`", path.display()))
    }
}
