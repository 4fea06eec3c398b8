//! Compliance evidence: the facts that policies are evaluated against. It contains no verdicts and no secrets.

use std::collections::BTreeMap;
use std::net::IpAddr;

use futures::StreamExt;
use helixflow_env::Disk;
use helixflow_model::{Region, TenantId};
use helixflow_policy::state::ClusterState;
use helixflow_proto::v1::{Finding, ReadRecordsRequest, RecordKind};
use helixflow_records::{Entries, postgres};
use serde_json::{Value, json};
use url::Url;

use super::{IsLeft, Stores, database_place, documents, problem};
use crate::backups::BackupStore;
use crate::config::CoordinatorConfig;

/// The most warnings of one store.
const MAX_WARNINGS: usize = 32;

/// Describes the replicated state.
pub(super) fn of_state(state: &ClusterState, now_unix_ms: i64, since_unix_ms: i64) -> Vec<Finding> {
    let name = state.identity().map(|identity| &identity.cluster);
    let cluster = json!({ "name": name, "now_unix_ms": now_unix_ms, "records_since_unix_ms": since_unix_ms });
    let trust = state.trust();
    let authorities = trust.authorities().iter().map(|key| ("certificate authority", key.since));
    let signers = state.access_tokens().signer().map(|key| ("key that signs access tokens", key.since));
    let keys = authorities
        .take(1)
        .chain(signers)
        .map(|(name, since)| json!({ "name": name, "since_unix_ms": since.0 }));

    let api_keys = state.keys().iter().map(|(id, key)| {
        json!({ "id": id, "tenant": key.tenant, "expires_unix_ms": key.expires.map(|time| time.0) })
    });

    let join_tokens = trust.tokens().values().map(|token| {
        json!({ "role": token.role.to_string(), "uses": token.uses, "expires_unix_ms": token.expires.0 })
    });

    let replicas = state.replicas().iter().map(|(id, replica)| {
        let regions: Vec<_> =
            replica.shards.iter().filter_map(|shard| Some(&state.nodes().get(&shard.node)?.region)).collect();
        let permitted = &state.version_settings(&replica.model).regions;
        json!({ "id": id.to_string(), "model": replica.model.id, "regions": regions, "permitted_regions": permitted })
    });

    let section = |name, all: &mut dyn Iterator<Item = Value>| documents("state", name, all);
    [
        section("cluster", &mut [cluster].into_iter()),
        section("cluster_keys", &mut { keys }),
        section("api_keys", &mut { api_keys }),
        section("join_tokens", &mut { join_tokens }),
        section("replicas", &mut { replicas }),
    ]
    .concat()
}

/// Whether a URL stays on this machine.
pub(super) fn is_local(url: &str) -> bool {
    let Ok(url) = Url::parse(url) else { return false };
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    url.scheme().contains("unix")
        || host == "localhost"
        || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Describes the connection to a URL by its host alone, since the rest may hold a password.
fn connection(to: &str, url: &str) -> Value {
    let parsed = Url::parse(url).ok();
    let is_encrypted = parsed
        .as_ref()
        .is_some_and(|url| ["https", "rediss"].contains(&url.scheme()) && url.fragment() != Some("insecure"));
    let host = parsed.as_ref().and_then(Url::host_str);
    json!({ "to": to, "host": host, "encrypted": is_encrypted, "local": is_local(url) })
}

/// Describes each connection that a coordinator makes to another system.
fn connections(config: &CoordinatorConfig, disk: &dyn Disk) -> Vec<Value> {
    let stores = config.backups.iter().map(|backups| &backups.store).chain(&config.batches.store);
    let endpoints = stores.flat_map(|store| helixflow_checkpoints::endpoints(store));
    let mut urls: Vec<(&str, String)> = endpoints.map(|url| ("the object store", url)).collect();
    urls.extend(config.redis.iter().flat_map(|redis| &redis.urls).map(|url| ("Redis", url.clone())));

    let qdrant = config.answer_cache.iter().flat_map(|cache| &cache.qdrant);
    urls.extend(qdrant.map(|qdrant| ("Qdrant", qdrant.url.clone())));
    urls.extend(config.otlp_endpoint.iter().map(|url| ("the collector of traces", url.clone())));
    urls.extend(config.consul.iter().map(|consul| ("Consul", consul.address.clone())));
    urls.extend(
        config.sentry.iter().flat_map(|sentry| sentry.dsn.values()).map(|dsn| ("Sentry", dsn.clone())),
    );

    let issuers = config.issuers.iter().filter(|issuer| issuer.keys.contains("://"));
    urls.extend(issuers.map(|issuer| ("an issuer of access tokens", issuer.keys.clone())));
    urls.extend(config.console.oidc.iter().map(|oidc| ("the identity provider", oidc.issuer.clone())));
    urls.extend(
        config.notifications.origins(disk).into_iter().map(|origin| ("a receiver of notifications", origin)),
    );

    let databases = config.records.postgres.iter().flat_map(|postgres| &postgres.databases).map(|database| {
        let (is_encrypted, is_local) = postgres::protection(&database.url);
        let to = format!("the {}", database_place(&database.region));
        json!({ "to": to, "encrypted": is_encrypted, "local": is_local })
    });
    urls.iter().map(|(to, url)| connection(to, url)).chain(databases).collect()
}

impl Stores {
    pub(super) async fn evidence(&self, since_unix_ms: i64, is_left: IsLeft<'_>) -> Vec<Finding> {
        let CoordinatorConfig { id, region, records, .. } = &self.config;
        let mut findings = documents(&id.to_string(), "coordinators", [self.describe()]);
        let files = self
            .recorder
            .describe_files()
            .map(|(oldest, is_full)| json!({ "oldest_unix_ms": oldest, "full": is_full }));

        let read = |request: &ReadRecordsRequest| self.recorder.read_files(request);
        findings.extend(match files {
            Ok(facts) => self.survey(self.own("records"), region, facts, since_unix_ms, read).await,
            Err(error) => vec![problem(self.own("records"), error)],
        });

        if let Some(config) = &records.postgres {
            for database in
                config.databases.iter().filter(|database| is_left(&database_place(&database.region)))
            {
                let place = database_place(&database.region);
                let read =
                    |request: &ReadRecordsRequest| postgres::read(config, database, &self.env, request);
                findings.extend(match postgres::ages(config, database, self.env.disk.as_ref()).await {
                    Ok(ages) => self.survey(place, &database.region, json!(ages), since_unix_ms, read).await,
                    Err(error) => vec![problem(place, error)],
                });
            }
        }

        if let Some(store) = self.backups.as_ref().filter(|store| is_left(&self.backup_place(store))) {
            findings.extend(self.describe_backups(store).await);
        }

        findings
    }

    fn describe(&self) -> Value {
        let CoordinatorConfig { id, region, tls, records, backups, answer_cache, data_dir, .. } =
            &self.config;
        let trust = self.raft.state().borrow().trust().clone();
        let has_certificate =
            tls.is_some() || self.env.disk.exists(&helixflow_env::net::Tls::first_certificate(data_dir));
        json!({
            "name": id.to_string(), "region": region,
            "requires_tls": has_certificate && (tls.is_some() || trust.is_closed()),
            "local_plaintext": tls.as_ref().is_some_and(|tls| tls.local_plaintext),
            "connections": connections(&self.config, self.env.disk.as_ref()),
            "records_usage": records.usage,
            "takes_backups": backups.is_some(),
            "answer_lifetime_s": answer_cache.as_ref().map(|cache| cache.lifetime_s),
        })
    }

    /// Reads the records of a store. Describes it, and where the requests of restricted tenants were served.
    async fn survey(
        &self,
        place: String,
        region: &Region,
        mut facts: Value,
        since_unix_ms: i64,
        read: impl Fn(&ReadRecordsRequest) -> Entries,
    ) -> Vec<Finding> {
        let state = self.raft.state().borrow().clone();
        let settings = |tenant: &str| state.tenant_settings().get(&TenantId::new(tenant).ok()?);
        let mut groups = BTreeMap::<_, u64>::new();
        let mut warnings = Vec::new();
        let mut count = 0_u64;
        for kind in [RecordKind::Usage, RecordKind::Audit] {
            let mut entries =
                read(&ReadRecordsRequest { kind: kind.into(), since_unix_ms, ..Default::default() });
            while let Some(entry) = entries.next().await {
                match entry {
                    Ok(entry) => {
                        count += 1;
                        let is_restricted = !entry.permitted_regions.is_empty()
                            || settings(&entry.tenant).is_some_and(|now| !now.regions.is_empty());
                        if kind == RecordKind::Usage && is_restricted {
                            *groups
                                .entry((entry.tenant, entry.permitted_regions, entry.served_in))
                                .or_default() += 1;
                        }
                    }
                    Err(warning) if warnings.len() < MAX_WARNINGS && !warnings.contains(&warning) => {
                        warnings.push(warning);
                    }
                    Err(_) => {}
                }
            }
        }

        let groups = groups.into_iter().map(|((tenant, then, served_in), entries)| {
            let now = settings(&tenant).map(|now| now.regions.clone()).unwrap_or_default();
            json!({
                "tenant": tenant, "place": place, "kept_in": region, "served_in": served_in,
                "permitted_then": then, "permitted_now": now, "entries": entries,
            })
        });

        let groups = documents(&place, "restricted_usage", groups);
        facts["name"] = json!(place);
        facts["entries"] = json!(count);
        facts["warnings"] = json!(warnings);
        facts["retention_days"] = json!(self.config.records.retention_days);
        [documents(&place, "record_stores", [facts]), groups].concat()
    }

    /// Reads the newest backup as a restore does.
    async fn describe_backups(&self, store: &BackupStore) -> Vec<Finding> {
        let place = self.backup_place(store);
        let times = match store.backups.times().await {
            Ok(times) => times,
            Err(error) => return vec![problem(place, error)],
        };

        let restore_error = match times.last() {
            Some(newest) => store.read(*newest).await.err().map(|error| error.to_string()),
            None => None,
        };
        let facts = json!({
            "name": place, "interval_s": store.config.interval_s, "retention_days": store.config.retention_days,
            "count": times.len(), "oldest_unix_ms": times.first(), "newest_unix_ms": times.last(),
            "restore_error": restore_error,
        });
        documents(&place, "backup_stores", [facts])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_is_described_without_its_password() {
        for (url, is_encrypted, is_local) in [
            ("redis://user:secret@cache.example:6379", false, false),
            ("rediss://:secret@cache.example", true, false),
            ("rediss://cache.example/#insecure", false, false),
            ("redis://127.0.0.1:6379", false, true),
            ("redis+unix:///run/redis.sock?pass=secret", false, true),
            ("http://[::1]:4317", false, true),
            ("http://localhost.example", false, false),
            ("https://secret@sentry.example/1", true, false),
            ("secret", false, false),
        ] {
            let described = connection("it", url);
            assert_eq!(
                (&described["encrypted"], &described["local"]),
                (&json!(is_encrypted), &json!(is_local)),
                "{url}"
            );
            assert!(!described.to_string().contains("secret"), "{described}");
        }
    }
}
