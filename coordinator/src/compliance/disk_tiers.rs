//! Searches, erases and describes the KV caches on the disks of nodes.

use std::time::Duration;

use futures::{StreamExt, stream};
use helixflow_policy::state::{ClusterState, Node};
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::error::Reason;
use helixflow_proto::hello::Hello;
use helixflow_proto::v1::inspect_request::Step;
use helixflow_proto::v1::kv_cache_service_client::KvCacheServiceClient;
use helixflow_proto::v1::{Finding, InspectRequest, KvCacheDisk, KvCacheRequest};
use serde_json::json;
use tokio::time::timeout;
use tonic::{Request, Status};

use super::{Stores, documents, problem};
use crate::models::node_channel;

const NODES_AT_ONCE: usize = 64;
/// A node may have millions of files to read or delete. The connection's keepalive detects a dead node much sooner.
const NODE_TIMEOUT: Duration = Duration::from_hours(1);

impl Stores {
    /// Does a step on each node that has ever had a disk tier, also on lost ones.
    pub(super) async fn visit_disk_tiers(
        &self,
        state: &ClusterState,
        request: &InspectRequest,
        context: &CallContext,
    ) -> Vec<Finding> {
        if matches!(request.step(), Step::ExportAnswers | Step::EraseShared) {
            return Vec::new();
        }

        let nodes = state.nodes().iter().filter(|(id, _)| state.disk_tier_nodes().contains(id));
        let visits = nodes.map(|(id, node)| async move {
            let place = format!("{id}: KV cache on disk");
            match timeout(NODE_TIMEOUT, self.ask_node(node, request, context)).await {
                Ok(Ok(disk)) => findings(place, request.step(), &disk),
                Ok(Err(error)) if Reason::of(&error).is_some() => vec![problem(place, error.message())],
                _ => vec![problem(
                    place,
                    "the node does not answer: start it, or remove it and destroy its disk",
                )],
            }
        });
        stream::iter(visits.collect::<Vec<_>>()).buffered(NODES_AT_ONCE).concat().await
    }

    async fn ask_node(
        &self,
        node: &Node,
        step: &InspectRequest,
        context: &CallContext,
    ) -> Result<KvCacheDisk, Status> {
        let channel = node_channel(&self.env.network, &Hello::new(self.config.cluster.clone()), node);
        let mut client = KvCacheServiceClient::new(channel.ok_or_else(|| Status::unavailable(""))?);
        let mut request = Request::new(KvCacheRequest { tenant: step.tenant.clone() });
        attach(context, request.metadata_mut());

        let answer = if step.step() == Step::EraseOwn {
            client.erase(request).await
        } else {
            client.describe(request).await
        };
        Ok(answer?.into_inner())
    }
}

fn findings(place: String, step: Step, disk: &KvCacheDisk) -> Vec<Finding> {
    let KvCacheDisk { files, bytes, has_tenant, running_requests, max_age_s, oldest_unix_ms, is_exposed } =
        *disk;
    let finding = match step {
        Step::CollectEvidence => {
            let facts = json!({
                "name": place, "bytes": bytes, "max_age_s": max_age_s, "oldest_unix_ms": oldest_unix_ms, "exposed": is_exposed,
            });
            return documents(&place, "kv_cache_disks", [facts]);
        }
        Step::EraseOwn => Finding { place, erased: files, ..Finding::default() },
        _ if !has_tenant => Finding { place, ..Finding::default() },
        _ => {
            let note = match running_requests {
                0 => "the files of all tenants count, and an erasure deletes them all",
                _ => "requests of the tenant still run and write files: wait until they have ended",
            };
            Finding { place, found: files.max(1), note: note.to_owned(), ..Finding::default() }
        }
    };
    vec![finding]
}
