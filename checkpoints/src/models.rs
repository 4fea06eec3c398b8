//! Deduplicated model versions. A block never spans two tensors, so changing one tensor adds about that tensor's size.

use std::error::Error;
use std::io::Read;
use std::ops::Range;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use helixflow_model::{ModelSource, ModelSpec, WeightChunk};
use object_store::ObjectMeta;
use ring::digest::{Context, SHA256};

use crate::store::{Block, MAX_BLOCK_BYTES, Store, StoreError, TRANSFERS, Uploaded, off_thread};

/// Opens a model's file at an offset.
type OpenAt<'a> = &'a dyn Fn(u64) -> Result<Box<dyn Read>, Box<dyn Error + Send + Sync>>;

/// A model to push.
pub struct PushedModel<'a> {
    /// Its description.
    pub spec: &'a ModelSpec,
    /// The chunks of its file.
    pub chunks: &'a [WeightChunk],
    /// Where its tensors begin, in their order.
    pub tensors: &'a [u64],
    /// Opens its file at an offset.
    pub open: OpenAt<'a>,
    /// Whether to read the blocks that the store has, and to replace those that are damaged.
    pub verify: bool,
}

/// A version in a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredModel {
    /// Its description, with the store as its source.
    pub spec: ModelSpec,
    /// When it was pushed last, in milliseconds since 1970.
    pub pushed_unix_ms: i64,
}

impl Store {
    /// Uploads what the store lacks of a model. `on_progress` is called with the bytes of the file that are done.
    pub async fn push(
        &self,
        model: &PushedModel<'_>,
        mut on_progress: impl FnMut(u64),
    ) -> Result<Uploaded, StoreError> {
        let mut bytes = 0;
        let mut start = 0;
        for chunk in model.chunks {
            if model.verify || !self.within("chunks").contains(&chunk.sha256).await? {
                bytes += self.push_chunk(model, chunk, start, &mut on_progress).await?;
            }
            start += chunk.size.0;
            on_progress(start);
        }

        let spec = ModelSpec { sources: Vec::new(), ..model.spec.clone() };
        bytes += self.within("files").put_json(&spec.sha256, &model.chunks).await?.bytes;
        let versions = self.within("models").within(spec.id.as_str());

        // A repair does not make an old version the one that was pushed last.
        if !(model.verify && versions.get_json::<ModelSpec>(&spec.version).await.is_ok()) {
            bytes += versions.put_json(&spec.version, &spec).await?.bytes;
        }

        Ok(Uploaded { bytes })
    }

    async fn push_chunk(
        &self,
        model: &PushedModel<'_>,
        chunk: &WeightChunk,
        start: u64,
        on_progress: &mut impl FnMut(u64),
    ) -> Result<u64, StoreError> {
        let mut file = (model.open)(start).map_err(StoreError::Read)?;
        let mut hash = Context::new(&SHA256);
        let read = |size: usize| {
            let mut content = vec![0; size];
            let read = file.read_exact(&mut content);
            hash.update(&content);
            async move {
                read.map_err(|error| StoreError::Read(error.into()))?;
                self.push_block(content.into(), model.verify).await
            }
        };

        let mut uploads = stream::iter(block_sizes(start..start + chunk.size.0, model.tensors))
            .map(read)
            .buffered(TRANSFERS);

        let mut blocks = Vec::new();
        let mut bytes = 0;
        let mut done = start;
        while let Some((block, uploaded)) = uploads.try_next().await? {
            bytes += uploaded.bytes;
            done += block.size;
            blocks.push(block);
            on_progress(done);
        }

        drop(uploads);
        if hex::encode(hash.finish()) != chunk.sha256 {
            return Err(StoreError::Changed);
        }

        Ok(bytes + self.within("chunks").put_json(&chunk.sha256, &blocks).await?.bytes)
    }

    async fn push_block(&self, content: Bytes, verify: bool) -> Result<(Block, Uploaded), StoreError> {
        let shared = content.clone();
        let blocks = self.within("blocks");
        let block = off_thread(move || Ok(Block::of(&shared)))
            .await
            .map_err(|error| StoreError::Read(error.into()))?;
        let is_there =
            if verify { self.get_block(&block).await.is_ok() } else { blocks.contains(block.name()).await? };
        let uploaded = if is_there { Uploaded::default() } else { blocks.put(block.name(), content).await? };
        Ok((block, uploaded))
    }

    /// Returns the versions of all models, in the order in which they were pushed.
    pub async fn models(&self) -> Result<Vec<StoredModel>, StoreError> {
        let mut objects = self.within("models").list().await?;
        objects.sort_by_key(|object| object.last_modified);
        let read = |object: ObjectMeta| async move {
            let spec = self.with_source(self.get_json_at(&object.location).await?);
            Ok(StoredModel { spec, pushed_unix_ms: object.last_modified.timestamp_millis() })
        };
        stream::iter(objects).map(read).buffered(TRANSFERS).try_collect().await
    }

    /// Returns a version of a model, by default the one that was pushed last.
    pub async fn model(&self, id: &str, version: Option<&str>) -> Result<ModelSpec, StoreError> {
        let versions = self.within("models").within(id);
        let found: Option<ModelSpec> = match version {
            Some(version) if versions.contains(version).await? => Some(versions.get_json(version).await?),
            Some(_) => None,
            None => match versions.list().await?.into_iter().max_by_key(|object| object.last_modified) {
                Some(last) => Some(self.get_json_at(&last.location).await?),
                None => None,
            },
        };

        found.filter(|spec| spec.id.as_str() == id).map(|spec| self.with_source(spec)).ok_or_else(|| {
            let wanted = version
                .map_or_else(|| format!("model {id:?}"), |version| format!("version {version} of {id}"));
            StoreError::UnknownModel { address: self.address().to_owned(), wanted }
        })
    }

    fn with_source(&self, spec: ModelSpec) -> ModelSpec {
        ModelSpec { sources: vec![ModelSource::Store(self.address().to_owned())], ..spec }
    }

    /// Returns the chunks of the file with this SHA-256.
    pub async fn chunks(&self, sha256: &str) -> Result<Vec<WeightChunk>, StoreError> {
        self.within("files").get_json(sha256).await
    }

    /// Returns the blocks of the chunks with these hashes, in their order.
    pub async fn blocks(&self, chunks: Vec<String>) -> Result<Vec<Block>, StoreError> {
        let read = |chunk: String| async move { self.within("chunks").get_list(&chunk).await };
        stream::iter(chunks).map(read).buffered(TRANSFERS).try_concat().await
    }
}

/// Cuts a range of a file where a tensor begins, and wherever a block is full.
fn block_sizes(range: Range<u64>, tensors: &[u64]) -> impl Iterator<Item = usize> {
    let mut at = range.start;
    std::iter::from_fn(move || {
        let next_tensor = tensors.get(tensors.partition_point(|start| *start <= at)).copied();
        let size = (next_tensor.unwrap_or(u64::MAX).min(range.end) - at).min(MAX_BLOCK_BYTES as u64);
        at += size;
        (size > 0).then_some(size as usize)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn blocks_cover_their_range_and_cross_no_border_of_a_tensor(
            tensors in prop::collection::btree_set(0..40_u64 << 20, 0..6), start in 0..20_u64 << 20, length in 0..20_u64 << 20,
        ) {
            let tensors: Vec<u64> = tensors.into_iter().collect();
            let mut at = start;
            for size in block_sizes(start..start + length, &tensors) {
                let inside = at + 1..at + size as u64;
                prop_assert!(size <= MAX_BLOCK_BYTES && !tensors.iter().any(|tensor| inside.contains(tensor)));
                at = inside.end;
            }

            prop_assert_eq!(at, start + length);
        }
    }
}
