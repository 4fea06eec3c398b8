//! Client sessions for exactly-once writes: each write has a sequence number, so it is always safe to retry.

use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_proto::v1::{
    ApiKey, GetTenantRequest, ListKeysRequest, ListTenantsRequest, OpenSessionRequest, PutKeyRequest,
    PutTenantRequest, RemoveKeyRequest, RemoveTenantRequest, RestrictTenantRequest, SetQuotasRequest, Tenant,
    TenantSummary, WriteId,
};
use ring::digest::{SHA256, digest};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::retry::CallKind;
use crate::{Client, ClientError};

/// A session for writes, one at a time. It expires after ten minutes without use; writes are then refused with reason
/// `SESSION_EXPIRED`, and a new session must be opened.
#[derive(Debug)]
pub struct Session {
    client: Client,
    id: u64,
    last: u64,
}

impl Client {
    /// Opens a session. After a failure with an unknown outcome, open another one: an unused session expires.
    pub async fn open_session(&self) -> Result<Session, ClientError> {
        let call = async |channel, request| ClusterServiceClient::new(channel).open_session(request).await;
        let id = self.call(OpenSessionRequest {}, CallKind::UnnumberedWrite, call).await?.0.session;
        Ok(Session { client: self.clone(), id, last: 0 })
    }

    /// Returns a tenant; `None` if it does not exist.
    pub async fn tenant(&self, tenant: &str) -> Result<Option<Tenant>, ClientError> {
        let call = async |channel, request| ClusterServiceClient::new(channel).get_tenant(request).await;
        let request = GetTenantRequest { tenant: tenant.to_owned(), ..Default::default() };
        Ok(self.call(request, CallKind::ReadOnly, call).await?.0.tenant)
    }

    /// Returns every tenant.
    pub async fn tenants(&self) -> Result<Vec<TenantSummary>, ClientError> {
        let call = async |channel, request| ClusterServiceClient::new(channel).list_tenants(request).await;
        Ok(self.call(ListTenantsRequest {}, CallKind::ReadOnly, call).await?.0.tenants)
    }

    /// Sets where, and by which coordinators, the requests of a tenant are served.
    pub async fn restrict_tenant(&self, request: RestrictTenantRequest) -> Result<(), ClientError> {
        let call = async |channel, request| ClusterServiceClient::new(channel).restrict_tenant(request).await;
        self.call(request, CallKind::UnnumberedWrite, call).await.map(drop)
    }

    /// Sets how much a tenant, each of its users and each of its keys may use.
    pub async fn set_quotas(&self, request: SetQuotasRequest) -> Result<(), ClientError> {
        let call = async |channel, request| ClusterServiceClient::new(channel).set_quotas(request).await;
        self.call(request, CallKind::UnnumberedWrite, call).await.map(drop)
    }

    /// Returns the API keys, without their secrets.
    pub async fn keys(&self) -> Result<Vec<ApiKey>, ClientError> {
        let call = async |channel, request| ClusterServiceClient::new(channel).list_keys(request).await;
        Ok(self.call(ListKeysRequest {}, CallKind::ReadOnly, call).await?.0.keys)
    }
}

impl Session {
    /// Adds or changes a tenant, and returns its revision. `expected` is the revision that was read, 0 for a tenant that must
    /// not exist yet; if it has changed since, the write is refused with reason `REVISION_DIFFERS`.
    pub async fn put_tenant(
        &mut self,
        tenant: &str,
        display_name: &str,
        expected: Option<u64>,
    ) -> Result<u64, ClientError> {
        let request = PutTenantRequest {
            tenant: tenant.to_owned(),
            display_name: display_name.to_owned(),
            expected_revision: expected,
            write: Some(self.next_write()),
        };
        let call = async |channel, request| ClusterServiceClient::new(channel).put_tenant(request).await;
        Ok(self.write(request, call).await?.revision)
    }

    /// Removes a tenant and all its keys; returns the log index of the change.
    pub async fn remove_tenant(&mut self, tenant: &str) -> Result<u64, ClientError> {
        let request = RemoveTenantRequest { tenant: tenant.to_owned(), write: Some(self.next_write()) };
        let call = async |channel, request| ClusterServiceClient::new(channel).remove_tenant(request).await;
        Ok(self.write(request, call).await?.epoch)
    }

    /// Adds an API key of a tenant. Only the hash of its secret leaves this process.
    pub async fn put_key(
        &mut self,
        id: &str,
        tenant: &str,
        secret: &str,
        expires_unix_ms: Option<u64>,
    ) -> Result<u64, ClientError> {
        self.put_any_key(id, tenant, secret, expires_unix_ms, false).await
    }

    /// Adds an API key that permits reading the state of the cluster, and no inference.
    pub async fn put_read_only_key(
        &mut self,
        id: &str,
        tenant: &str,
        secret: &str,
        expires_unix_ms: Option<u64>,
    ) -> Result<u64, ClientError> {
        self.put_any_key(id, tenant, secret, expires_unix_ms, true).await
    }

    async fn put_any_key(
        &mut self,
        id: &str,
        tenant: &str,
        secret: &str,
        expires_unix_ms: Option<u64>,
        read_only: bool,
    ) -> Result<u64, ClientError> {
        let request = PutKeyRequest {
            read_only,
            id: id.to_owned(),
            tenant: tenant.to_owned(),
            sha256: digest(&SHA256, secret.as_bytes()).as_ref().to_vec(),
            expires_unix_ms,
            write: Some(self.next_write()),
        };
        let call = async |channel, request| ClusterServiceClient::new(channel).put_key(request).await;
        Ok(self.write(request, call).await?.epoch)
    }

    /// Removes an API key; returns the log index of the change.
    pub async fn remove_key(&mut self, id: &str) -> Result<u64, ClientError> {
        let request = RemoveKeyRequest { id: id.to_owned(), write: Some(self.next_write()) };
        let call = async |channel, request| ClusterServiceClient::new(channel).remove_key(request).await;
        Ok(self.write(request, call).await?.epoch)
    }

    /// Returns the number of the next write.
    fn next_write(&mut self) -> WriteId {
        self.last += 1;
        WriteId { session: self.id, sequence: self.last }
    }

    async fn write<T, R, F>(&self, message: T, call: F) -> Result<R, ClientError>
    where
        T: Clone,
        F: AsyncFn(Channel, Request<T>) -> Result<Response<R>, Status>,
    {
        match self.client.call(message, CallKind::NumberedWrite, call).await {
            Ok((answer, _)) => Ok(answer),
            Err(ClientError::Call { status: answer, endpoint, attempts }) if attempts > 1 => {
                Err(ClientError::Call { status: Box::new(interpret_last(*answer)), endpoint, attempts })
            }
            Err(error) => Err(error),
        }
    }
}

/// Interprets the last of several answers: the session may have expired after an earlier attempt was applied.
fn interpret_last(answer: Status) -> Status {
    if Reason::of(&answer).as_deref() != Some(Reason::SessionExpired.as_str()) {
        return answer;
    }
    let text = "the session expired while the write was repeated, so it may have taken effect: read the current value, then open a new session";
    status(Reason::OutcomeUnknown, text)
}
