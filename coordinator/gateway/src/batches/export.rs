//! A tenant's files and batches, for its export and its erasure.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use helixflow_model::TenantId;
use helixflow_policy::state::{BatchFile, BatchRecord, FileKind};
use serde_json::{Value, json};
use tonic::Status;

use super::Batches;
use super::input::Lines;
use super::store::{PART_BYTES, PartName, tenant_prefix};
use crate::request::error::RequestError;

impl Batches {
    /// Counts a tenant's parts on this disk or in the object store, and removes them if `erases`. `None` if there is no such place.
    pub async fn find_tenant(
        &self,
        tenant: &TenantId,
        is_shared: bool,
        erases: bool,
    ) -> Option<io::Result<u64>> {
        let place = if is_shared { self.setup.shared.as_ref()? } else { &self.setup.local };
        let prefix = tenant_prefix(tenant);
        let find = async {
            let mut names = place.list().await?;
            let state = self.state();
            names.retain(|name| name.contains(&prefix));

            let is_foreign = |name: &mut String| {
                PartName::parse(name).is_some_and(|part| !self.may_delete(place, &state, &part))
            };
            let foreign = names.extract_if(.., is_foreign).count();
            for name in if erases { &names[..] } else { &[] } {
                place.remove(name).await?;
            }

            if foreign > 0 {
                return Err(io::Error::other(format!(
                    "{foreign} parts are those of another cluster with this name, such as the one before a restore: erase the tenant there, \
                     or if that cluster is gone, run `helixflow batch adopt`"
                )));
            }

            Ok(names.len() as u64)
        };
        Some(find.await)
    }

    /// Returns a tenant's batches, and each line of its files. A long line takes several documents.
    pub fn export(self: Arc<Self>, tenant: &TenantId) -> BoxStream<'static, Result<Value, Status>> {
        let state = self.state();
        let own = || state.batches().batches.values().filter(|batch| batch.tenant == *tenant);
        let batches: Vec<_> = own()
            .map(|batch| Ok(json!({ "batch": batch.id, "status": batch.status(), "user": batch.user, "input_file_id": batch.input_id, "metadata": batch.metadata })))
            .collect();

        let so_far = own()
            .filter(|batch| batch.ended.is_none())
            .flat_map(|batch| batch.result_files_at(self.now()))
            .flatten();

        let deleted = own()
            .filter(|batch| batch.ended.is_none() && !state.batches().files.contains_key(&batch.input_id));
        let deleted: BTreeMap<_, _> = deleted.map(|batch| (&batch.input_id, deleted_input(batch))).collect();
        let files: Vec<_> = state
            .batches()
            .files
            .values()
            .filter(|file| file.tenant == *tenant)
            .cloned()
            .chain(so_far)
            .chain(deleted.into_values())
            .collect();

        let lines = stream::iter(files).flat_map(move |file| {
            let lines = Lines::new(self.content(&file.parts, file.kind));
            stream::try_unfold((file, lines), |(file, mut lines)| async move {
                let next = lines
                    .next()
                    .await?
                    .map(|(number, line)| documents(&file, number, &String::from_utf8_lossy(&line)));
                Ok::<_, RequestError>(next.map(|documents| (stream::iter(documents).map(Ok), (file, lines))))
            })
        });
        stream::iter(batches).chain(lines.try_flatten()).boxed()
    }
}

/// Returns the deleted file of a batch that still reads it.
fn deleted_input(batch: &BatchRecord) -> BatchFile {
    BatchFile {
        id: batch.input_id.clone(),
        tenant: batch.tenant.clone(),
        name: String::new(),
        kind: FileKind::Input,
        bytes: batch.input_bytes.unwrap_or(0),
        created: batch.created,
        expires: batch.deadline,
        parts: batch.input.clone(),
    }
}

fn documents(file: &BatchFile, line: u32, mut rest: &str) -> Vec<Value> {
    let pieces = std::iter::from_fn(|| {
        let text;
        (text, rest) = rest.split_at(rest.floor_char_boundary(PART_BYTES / 4));
        (!text.is_empty())
            .then(|| json!({ "file": file.id, "filename": file.name, "line": line, "text": text }))
    });
    pieces.collect()
}
