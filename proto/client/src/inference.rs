//! Inference calls: generate, chat, tokenize, embed, rerank, the list of models, and how a request was routed.

use helixflow_proto::v1::inference_service_client::InferenceServiceClient;
use helixflow_proto::v1::resume_request::Request as Begun;
use helixflow_proto::v1::{
    AvailableModel, ChatRequest, CountTokensResponse, EmbedRequest, EmbedResponse, ExplainRequest,
    ExplainResponse, GenerateRequest, ListModelsRequest, RerankRequest, RerankResponse, TokenizeRequest,
    TokenizeResponse,
};

use crate::retry::CallKind;
use crate::{Client, ClientError, TokenStream};

/// The largest answer with embeddings: those of 2,048 texts with 4,096 numbers each.
const MAX_EMBEDDINGS_BYTES: usize = 48 << 20;

impl Client {
    /// Continues a prompt, and streams the tokens as they are generated.
    pub async fn generate(&self, request: GenerateRequest) -> Result<TokenStream, ClientError> {
        TokenStream::open(self.clone(), Begun::Generate(request)).await
    }

    /// Answers a conversation, rendered by the model's own chat template.
    pub async fn chat(&self, request: ChatRequest) -> Result<TokenStream, ClientError> {
        TokenStream::open(self.clone(), Begun::Chat(request)).await
    }

    /// Turns text into the model's token ids.
    pub async fn tokenize(&self, request: TokenizeRequest) -> Result<TokenizeResponse, ClientError> {
        let call = async |channel, request| InferenceServiceClient::new(channel).tokenize(request).await;
        Ok(self.call(request, CallKind::ReadOnly, call).await?.0)
    }

    /// Counts the tokens of the prompt that [`Self::chat`] would have for this request.
    pub async fn count_tokens(&self, request: ChatRequest) -> Result<CountTokensResponse, ClientError> {
        let call = async |channel, request| InferenceServiceClient::new(channel).count_tokens(request).await;
        Ok(self.call(request, CallKind::ReadOnly, call).await?.0)
    }

    /// Lists the models that this client may use.
    pub async fn list_models(&self) -> Result<Vec<AvailableModel>, ClientError> {
        let call = async |channel, request| InferenceServiceClient::new(channel).list_models(request).await;
        Ok(self.call(ListModelsRequest {}, CallKind::ReadOnly, call).await?.0.models)
    }

    /// Computes the embeddings of texts.
    pub async fn embed(&self, request: EmbedRequest) -> Result<EmbedResponse, ClientError> {
        let call = async |channel, request| {
            let client = InferenceServiceClient::new(channel);
            client.max_decoding_message_size(MAX_EMBEDDINGS_BYTES).embed(request).await
        };
        Ok(self.call(request, CallKind::ReadOnly, call).await?.0)
    }

    /// Sorts documents by their relevance to a query.
    pub async fn rerank(&self, request: RerankRequest) -> Result<RerankResponse, ClientError> {
        let call = async |channel, request| InferenceServiceClient::new(channel).rerank(request).await;
        Ok(self.call(request, CallKind::ReadOnly, call).await?.0)
    }

    /// Asks a coordinator how it routed one of its latest requests.
    pub async fn explain(&self, request_id: &str) -> Result<ExplainResponse, ClientError> {
        let request = ExplainRequest { request_id: request_id.to_owned() };
        let call = async |channel, request| InferenceServiceClient::new(channel).explain(request).await;
        Ok(self.call(request, CallKind::ReadOnly, call).await?.0)
    }
}
