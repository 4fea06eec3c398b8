//! Qdrant backend of the semantic cache: one collection per embedding dimension, and one point per question, with its tenant,
//! scope and expiry time.

mod channel;

use helixflow_base::TenantId;
use helixflow_env::Disk;
use qdrant_client::Payload;
use qdrant_client::qdrant::{
    CollectionExistsRequest, Condition, CountPointsBuilder, CreateCollectionBuilder,
    CreateFieldIndexCollectionBuilder, DeletePointsBuilder, Distance, FieldType, Filter,
    HnswConfigDiffBuilder, ListCollectionsRequest, PointStruct, QuantizationSearchParamsBuilder,
    QueryPointsBuilder, Range, ScalarQuantizationBuilder, ScrollPointsBuilder, SearchParamsBuilder,
    UpsertPointsBuilder, Value, VectorParamsBuilder,
};
use tokio::sync::Mutex;
use tonic::{Code, Status};

use crate::{CacheError, CachedAnswer, QdrantConfig, Question};
use channel::QdrantChannel;

/// The answers in one message.
const PAGE: u32 = 64;
/// The neighbours of a node in the graph of each scope.
const CONNECTIVITY: u64 = 16;

pub(crate) struct QdrantStore {
    channel: QdrantChannel,
    prefix: String,
    is_quantized: bool,
    /// The collection that is known to exist with its indexes.
    prepared: Mutex<Option<String>>,
}

/// Whether the collection does not exist.
fn is_missing(status: &Status) -> bool {
    status.code() == Code::NotFound
}

fn of_tenant(tenant: &TenantId) -> Condition {
    Condition::matches("tenant", tenant.to_string())
}

fn scope(question: &Question) -> String {
    format!("{:032x}", question.scope)
}

fn read_answer(value: Option<&Value>) -> Option<CachedAnswer> {
    serde_json::from_str(value?.as_str()?).ok()
}

impl QdrantStore {
    pub(crate) fn open(
        config: &QdrantConfig,
        is_quantized: bool,
        disk: &dyn Disk,
    ) -> Result<Self, CacheError> {
        let channel = QdrantChannel::new(config, disk)?;
        let prefix = format!("{}_answers_", config.collection);
        Ok(Self { channel, prefix, is_quantized, prepared: Mutex::default() })
    }

    fn collection(&self, question: &Question) -> String {
        format!("{}{}", self.prefix, question.embedding.len())
    }

    /// Returns all collections, also those of earlier embedding models.
    async fn collections(&self) -> Result<Vec<String>, CacheError> {
        let listed = self.channel.collections().list(ListCollectionsRequest {}).await?.into_inner();
        let all = listed.collections.into_iter().map(|found| found.name);
        let is_ours =
            |name: &String| name.strip_prefix(&self.prefix).is_some_and(|n| n.parse::<u32>().is_ok());
        Ok(all.filter(is_ours).collect())
    }

    pub(crate) async fn nearest(
        &self,
        question: &Question,
        now_unix_ms: i64,
    ) -> Result<Option<(f32, CachedAnswer)>, CacheError> {
        let valid = Condition::range("expires", Range { gt: Some(now_unix_ms as f64), ..Range::default() });
        let filter = [of_tenant(&question.tenant), Condition::matches("scope", scope(question)), valid];
        let query = QueryPointsBuilder::new(self.collection(question))
            .query(question.embedding.clone())
            .filter(Filter::must(filter))
            .params(
                SearchParamsBuilder::default()
                    .quantization(QuantizationSearchParamsBuilder::default().rescore(true)),
            )
            .limit(1)
            .with_payload(true);

        let points = match self.channel.points().query(query.build()).await {
            Err(error) if is_missing(&error) => return Ok(None),
            found => found?.into_inner().result,
        };
        Ok(points.first().and_then(|point| Some((point.score, read_answer(point.payload.get("answer"))?))))
    }

    pub(crate) async fn insert(&self, question: &Question, answer: &CachedAnswer) -> Result<(), CacheError> {
        let collection = self.collection(question);
        self.prepare(&collection, question.embedding.len()).await?;

        let payload = Payload::from([
            ("tenant", question.tenant.to_string().into()),
            ("scope", scope(question).into()),
            ("expires", answer.expires_unix_ms.into()),
            ("answer", serde_json::json!(answer).to_string().into()),
        ]);

        let point = PointStruct::new(question.id, question.embedding.clone(), payload);
        let inserted = self
            .channel
            .points()
            .upsert(UpsertPointsBuilder::new(collection, [point]).wait(true).build())
            .await;

        if inserted.as_ref().is_err_and(is_missing) {
            *self.prepared.lock().await = None;
        }

        Ok(inserted.map(drop)?)
    }

    /// Creates a collection and its indexes as far as they are missing.
    async fn prepare(&self, name: &str, dimensions: usize) -> Result<(), CacheError> {
        let mut prepared = self.prepared.lock().await;
        if prepared.as_deref() == Some(name) {
            return Ok(());
        }

        // Each search is within one scope, so a graph over all points would never be used.
        let graphs = HnswConfigDiffBuilder::default().m(0).payload_m(CONNECTIVITY);
        let vectors =
            VectorParamsBuilder::new(dimensions as u64, Distance::Cosine).on_disk(self.is_quantized);
        let mut collection = CreateCollectionBuilder::new(name).vectors_config(vectors).hnsw_config(graphs);

        if self.is_quantized {
            collection =
                collection.quantization_config(ScalarQuantizationBuilder::default().always_ram(true));
        }

        let mut collections = self.channel.collections();
        if let Err(error) = collections.create(collection.build()).await {
            let asked = CollectionExistsRequest { collection_name: name.to_owned() };
            if !collections
                .collection_exists(asked)
                .await?
                .into_inner()
                .result
                .is_some_and(|result| result.exists)
            {
                return Err(error.into());
            }
        }

        let fields =
            [("tenant", FieldType::Keyword), ("scope", FieldType::Keyword), ("expires", FieldType::Integer)];
        for (field, kind) in fields {
            let index = CreateFieldIndexCollectionBuilder::new(name, field, kind).wait(true);
            self.channel.points().create_field_index(index.build()).await?;
        }

        *prepared = Some(name.to_owned());
        Ok(())
    }

    /// Removes the points that meet a condition, and returns their number.
    async fn remove(&self, condition: Condition) -> Result<u64, CacheError> {
        let filter = Filter::must([condition]);
        let mut removed = 0;
        for name in self.collections().await? {
            let count = CountPointsBuilder::new(&name).filter(filter.clone()).exact(true);
            removed += self
                .channel
                .points()
                .count(count.build())
                .await?
                .into_inner()
                .result
                .map_or(0, |result| result.count);

            let delete = DeletePointsBuilder::new(name).points(filter.clone()).wait(true);
            self.channel.points().delete(delete.build()).await?;
        }

        Ok(removed)
    }

    pub(crate) async fn remove_expired(&self, now_unix_ms: i64) -> Result<(), CacheError> {
        let expired = Range { lte: Some(now_unix_ms as f64), ..Range::default() };
        self.remove(Condition::range("expires", expired)).await.map(drop)
    }

    pub(crate) async fn erase(&self, tenant: &TenantId) -> Result<u64, CacheError> {
        self.remove(of_tenant(tenant)).await
    }

    pub(crate) async fn answers_of(&self, tenant: &TenantId) -> Result<Vec<CachedAnswer>, CacheError> {
        let mut answers = Vec::new();
        for name in self.collections().await? {
            let own = ScrollPointsBuilder::new(name).filter(Filter::must([of_tenant(tenant)]));
            let mut request = own.limit(PAGE).with_payload(true).build();
            loop {
                let page = self.channel.points().scroll(request.clone()).await?.into_inner();
                let read = page.result.iter().map(|point| read_answer(point.payload.get("answer")));
                answers.extend(read.map(Option::unwrap_or_default));
                request.offset = page.next_page_offset;
                if request.offset.is_none() {
                    break;
                }
            }
        }

        Ok(answers)
    }
}
