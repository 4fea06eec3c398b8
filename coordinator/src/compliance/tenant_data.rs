//! Finds and erases a tenant's data in the stores that one coordinator can reach.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Display;
use std::io::ErrorKind::{IsADirectory, NotFound};
use std::path::Path;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use helixflow_model::{ModelId, TenantId};
use helixflow_policy::state::ClusterState;
use helixflow_proto::v1::Finding;
use helixflow_raft::Backup;
use helixflow_records::postgres;
use memchr::memmem;
use serde_json::{Value, json};

use super::evidence::is_local;
use super::{IsLeft, Stores, database_place, documents, problem};
use crate::reload::RELOAD_SOCKET;

/// A shorter name would be found by chance among checksums and keys.
const MIN_SEARCHED_BYTES: usize = 4;
const RAFT: &str = "Raft log and snapshot";
const LOCAL_BACKUPS: &str = "backups in data_dir";
const RECORDS: &str = "records";
const BATCH_FILES: &str = "batch files";
const CONVERSATIONS: &str = "recent conversations";
const RESPONSES: &str = "stored responses";

fn counted(place: String, count: Result<u64, impl Display>, is_erased: bool) -> Finding {
    match count {
        Ok(erased) if is_erased => Finding { place, erased, ..Finding::default() },
        Ok(found) => Finding { place, found, ..Finding::default() },
        Err(error) => problem(place, error),
    }
}

/// Returns a name as the log, snapshots and backups have it, unless it could be found there for another reason.
fn stored_name(tenant: &TenantId, state: &ClusterState) -> Option<Vec<u8>> {
    // A length below 251 is one byte there.
    let name = [&[tenant.as_str().len() as u8], tenant.as_str().as_bytes()].concat();
    let others = Backup { taken_unix_ms: 0, state: state.without_tenant(tenant) }.to_bytes().ok()?;
    (name.len() > MIN_SEARCHED_BYTES && memmem::find(&others, &name).is_none()).then_some(name)
}

impl Stores {
    pub(super) async fn search(&self, tenant: &TenantId, is_left: IsLeft<'_>) -> Vec<Finding> {
        let records = self.recorder.find_tenant(tenant, false).await;
        let mut findings = vec![self.search_raft(tenant), counted(self.own(RECORDS), records, false)];
        findings.push(counted(
            self.own(LOCAL_BACKUPS),
            self.local_backups.find_tenant(tenant, false).await,
            false,
        ));

        if let Some(cache) = self.cache.as_ref().filter(|_| is_left(&self.cache_place())) {
            let answers = cache.answers.answers_of(tenant).await.map(|answers| answers.len() as u64);
            findings.push(counted(self.cache_place(), answers, false));
        }

        let found = self.responses.responses_of(tenant).len() as u64;
        findings.push(Finding { place: self.own(RESPONSES), found, ..Finding::default() });
        findings.push(self.find_conversations(tenant, false));
        findings.extend(self.find_batch_files(tenant, false, false).await);
        findings.extend(self.find_in_shared(tenant, false, is_left).await);

        for issuer in &self.config.issuers {
            let note = "its access tokens for the tenant stay valid: revoke them at the issuer".to_owned();
            findings.push(Finding { place: format!("issuer {}", issuer.issuer), note, ..Finding::default() });
        }

        let groups = self.config.console.oidc.iter().flat_map(|oidc| &oidc.groups);
        for group in groups.filter(|group| group.tenant == *tenant) {
            let note =
                "its next sign-in creates the tenant again: remove it from console.oidc.groups".to_owned();
            findings.push(Finding { place: format!("group {}", group.name), note, ..Finding::default() });
        }

        findings
    }

    /// Every coordinator erases in its Qdrant, since each may have been adding an answer.
    pub(super) async fn erase_own(&self, tenant: &TenantId) -> Vec<Finding> {
        let mentions = self.search_raft(tenant).found;
        let mut findings = vec![counted(self.own(RAFT), self.raft.scrub().await.map(|()| mentions), true)];
        findings.push(counted(self.own(RECORDS), self.recorder.find_tenant(tenant, true).await, true));
        findings.push(counted(
            self.own(LOCAL_BACKUPS),
            self.local_backups.find_tenant(tenant, true).await,
            true,
        ));
        self.usage.forget();

        if let Some(cache) = &self.cache {
            findings.push(counted(self.cache_place(), cache.erase(tenant).await, true));
        }

        findings.push(Finding {
            place: self.own(RESPONSES),
            erased: self.responses.erase(tenant),
            ..Finding::default()
        });

        findings.push(self.find_conversations(tenant, true));
        findings.extend(self.find_batch_files(tenant, false, true).await);
        findings
    }

    fn find_conversations(&self, tenant: &TenantId, erases: bool) -> Finding {
        counted(
            self.own(CONVERSATIONS),
            Ok::<_, Infallible>(self.conversations.find_tenant(tenant, erases)),
            erases,
        )
    }

    async fn find_batch_files(&self, tenant: &TenantId, is_shared: bool, erases: bool) -> Option<Finding> {
        let place = self.own(if is_shared { "batch files in the object store" } else { BATCH_FILES });
        Some(counted(place, self.batches.find_tenant(tenant, is_shared, erases).await?, erases))
    }

    /// Reads the files as they are sent, since they may not fit into memory.
    pub(super) fn export_batches(&self, tenant: &TenantId) -> impl Stream<Item = Finding> + use<> {
        Arc::clone(&self.batches).export(tenant).flat_map(|document| {
            futures::stream::iter(match document {
                Ok(document) => documents(BATCH_FILES, "batches", [document]),
                Err(error) => vec![problem(BATCH_FILES.to_owned(), error.message())],
            })
        })
    }

    /// Counts what databases, object stores and Redis have, and erases it if `erases`.
    pub(super) async fn find_in_shared(
        &self,
        tenant: &TenantId,
        erases: bool,
        is_left: IsLeft<'_>,
    ) -> Vec<Finding> {
        let mut findings = Vec::new();
        if let Some(config) = &self.config.records.postgres {
            for database in
                config.databases.iter().filter(|database| is_left(&database_place(&database.region)))
            {
                let rows =
                    postgres::find_tenant(config, database, self.env.disk.as_ref(), tenant, erases).await;
                findings.push(counted(database_place(&database.region), rows, erases));
            }
        }

        if let Some(store) = self.backups.as_ref().filter(|store| is_left(&self.backup_place(store))) {
            findings.push(counted(
                self.backup_place(store),
                store.find_tenant(tenant, erases, &self.raft).await,
                erases,
            ));
        }

        // Nothing tells whether two coordinators have the same one.
        findings.extend(self.find_batch_files(tenant, true, erases).await);
        if let Some(redis) = &self.redis {
            findings.push(counted(self.own("Redis"), redis.find_tenant(tenant, erases).await, erases));
        }

        findings
    }

    pub(super) async fn export_answers(&self, tenant: &TenantId, is_left: IsLeft<'_>) -> Vec<Finding> {
        let parse = |json: &[u8]| serde_json::from_slice::<Value>(json).unwrap_or_default();
        let responses = self.responses.responses_of(tenant).into_iter();
        let responses = responses
            .map(|stored| json!({ "input": parse(&stored.input), "response": parse(&stored.object) }));
        let mut findings = documents(&self.own(RESPONSES), "stored_responses", responses);
        findings.extend(self.export_cached(tenant, is_left).await);
        findings
    }

    async fn export_cached(&self, tenant: &TenantId, is_left: IsLeft<'_>) -> Vec<Finding> {
        let place = self.cache_place();
        let Some(cache) = self.cache.as_ref().filter(|_| is_left(&place)) else { return Vec::new() };
        match cache.answers.answers_of(tenant).await {
            Ok(answers) => documents(&place, "cached_answers", answers.iter().map(|answer| json!(answer))),
            Err(error) => vec![problem(place, error)],
        }
    }

    fn cache_place(&self) -> String {
        match self.config.answer_cache.as_ref().and_then(|cache| cache.qdrant.as_ref()) {
            Some(qdrant) if is_local(&qdrant.url) => self.own("Qdrant"),
            Some(qdrant) => format!("Qdrant of {} at {}", self.config.region, qdrant.url),
            None => self.own("answer cache"),
        }
    }

    /// Searches the bytes of the files, and so depends on nothing that an erasure does.
    fn search_raft(&self, tenant: &TenantId) -> Finding {
        let place = self.own(RAFT);
        let state = self.raft.state().borrow().clone();
        let name = stored_name(tenant, &state);
        let is_in_state = state.without_tenant(tenant) != *state;
        let files = match self.files_with(name.as_deref()) {
            Ok(files) => files,
            Err(error) => return problem(place, error),
        };

        let leftovers: Vec<_> = files.keys().filter(|path| is_leftover(path)).cloned().collect();
        let deployments: Vec<_> = state.deployments_allowing(tenant).map(ModelId::as_str).collect();
        let note = if !leftovers.is_empty() {
            format!("remove the files left by a recovery: {}", leftovers.join(", "))
        } else if !deployments.is_empty() {
            let names = deployments.join(", ");
            format!(
                "in the tenants of deployment {names}: an erasure removes it once all coordinators are upgraded"
            )
        } else if is_in_state && !state.tenants().contains_key(tenant) {
            "a refused command names the tenant; it is dropped at the first change after ten minutes"
                .to_owned()
        } else if name.is_none() {
            "not searched: the name is too short, or something else has the same name".to_owned()
        } else {
            String::new()
        };

        Finding {
            place,
            found: files.values().sum::<u64>().max(is_in_state.into()),
            note,
            ..Finding::default()
        }
    }

    /// Returns the files of Raft that contain some bytes, and how often. Without any, it returns those that no erasure reaches.
    fn files_with(&self, name: Option<&[u8]>) -> Result<BTreeMap<String, u64>, String> {
        let disk = &self.env.disk;
        let folder = &self.config.data_dir;
        let mut files = BTreeMap::new();
        let list =
            |folder: &Path| disk.list(folder).map_err(|error| format!("{}: {error}", folder.display()));
        for file in [list(folder)?, list(&folder.join("log"))?].concat() {
            let path = file.display().to_string();
            let count = match name.map(|name| (name, disk.read(&file))) {
                None => u64::from(is_leftover(&path)),
                Some((name, Ok(bytes))) => memmem::find_iter(&bytes, name).count() as u64,
                Some((_, Err(error))) if matches!(error.kind(), NotFound | IsADirectory) => 0,
                Some(_) if file.ends_with("lost+found") || file.ends_with(RELOAD_SOCKET) => 0,
                Some((_, Err(error))) => return Err(format!("{path}: {error}")),
            };
            files.extend((count > 0).then_some((path, count)));
        }

        Ok(files)
    }
}

/// Whether a restore or a recovery has left a file, with the state from before.
fn is_leftover(path: &str) -> bool {
    path.rsplit('/').next().is_some_and(|name| name.contains(".before-") || name.ends_with(".backup"))
}
