//! Join tokens, mTLS certificates and the CA.

use helixflow_model::{Identity, Role};
use helixflow_proto::v1::authority_service_client::AuthorityServiceClient;
use helixflow_proto::v1::identity_service_client::IdentityServiceClient;
use helixflow_proto::v1::{
    AddAuthorityRequest, CloseClusterRequest, CreateJoinTokenRequest, DescribeBinaryRequest,
    DescribeBinaryResponse, EnrollRequest, IssueAccessTokenRequest, IssuedCertificate, JoinRequest,
    JoinResponse, JoinToken, ListJoinTokensRequest, ProveAuthoritiesRequest, ProvenAuthorities, RenewRequest,
    RevocationReport, RevokeAccessTokenRequest, RevokeCertificatesRequest, RevokeJoinTokenRequest,
    WatchTrustRequest,
};

use crate::endpoints::Client;
use crate::error::ClientError;
use crate::retry::CallKind;

impl Client {
    /// Joins the cluster with a token, and returns the first certificate.
    pub async fn join(&self, request: JoinRequest) -> Result<JoinResponse, ClientError> {
        let call = async |channel, request| IdentityServiceClient::new(channel).join(request).await;
        Ok(self.call(request, CallKind::UnnumberedWrite, call).await?.0)
    }

    /// Returns the CAs of a coordinator with their HMAC, which the caller must verify before it enrolls.
    pub async fn prove_authorities(
        &self,
        request: ProveAuthoritiesRequest,
    ) -> Result<ProvenAuthorities, ClientError> {
        let call =
            async |channel, request| AuthorityServiceClient::new(channel).prove_authorities(request).await;
        Ok(self.call(request, CallKind::ReadOnly, call).await?.0)
    }

    /// Returns a certificate in exchange for the standing secret of a role.
    pub async fn enroll(&self, request: EnrollRequest) -> Result<IssuedCertificate, ClientError> {
        let call = async |channel, request| IdentityServiceClient::new(channel).enroll(request).await;
        Ok(self.call(request, CallKind::ReadOnly, call).await?.0)
    }

    /// Describes the binary of a coordinator, which a machine with a join token may download.
    pub async fn describe_binary(&self) -> Result<DescribeBinaryResponse, ClientError> {
        let call =
            async |channel, request| IdentityServiceClient::new(channel).describe_binary(request).await;
        Ok(self.call(DescribeBinaryRequest {}, CallKind::ReadOnly, call).await?.0)
    }

    /// Returns the next certificate of this client, for the key of a certificate request in PEM. Without mTLS it is for
    /// `identity`.
    pub async fn renew(
        &self,
        request: String,
        identity: Option<Identity>,
    ) -> Result<IssuedCertificate, ClientError> {
        let request = RenewRequest { request, identity: identity.map(Into::into) };
        let call = async |channel, request| IdentityServiceClient::new(channel).renew(request).await;
        Ok(self.call(request, CallKind::ReadOnly, call).await?.0)
    }

    /// Gets a certificate for the admin `name`. The client must have a coordinator's certificate. The audit log records `user`.
    pub async fn recover_admin(
        &self,
        request: String,
        name: String,
        user: String,
    ) -> Result<IssuedCertificate, ClientError> {
        let request = helixflow_proto::v1::RecoverAdminRequest { request, name, user };
        let call = async |channel, request| IdentityServiceClient::new(channel).recover_admin(request).await;
        Ok(self.call(request, CallKind::ReadOnly, call).await?.0)
    }

    /// Returns the certificates of the cluster's CAs in PEM; empty if it has none of its own.
    pub async fn authorities(&self) -> Result<String, ClientError> {
        let call = async |channel, request| IdentityServiceClient::new(channel).watch_trust(request).await;
        let (mut updates, endpoint) = self.call(WatchTrustRequest {}, CallKind::ReadOnly, call).await?;
        match updates.message().await {
            Ok(Some(update)) => Ok(update.authorities),
            Ok(None) => Err(ClientError::Truncated { endpoint }),
            Err(status) => Err(ClientError::from_stream(status, endpoint)),
        }
    }

    /// Creates a token with which machines or operators can join `uses` times within `life_s` seconds, in any region unless one is named.
    pub async fn create_join_token(
        &self,
        role: Role,
        region: Option<String>,
        uses: u32,
        life_s: u64,
    ) -> Result<String, ClientError> {
        let request = CreateJoinTokenRequest {
            role: role.to_string(),
            region: region.unwrap_or_default(),
            uses,
            life_s,
            ..Default::default()
        };
        self.create_join_token_with(request).await
    }

    /// Creates a join token with any of its options, such as the name of the admin who joins.
    pub async fn create_join_token_with(
        &self,
        request: CreateJoinTokenRequest,
    ) -> Result<String, ClientError> {
        let call =
            async |channel, request| IdentityServiceClient::new(channel).create_join_token(request).await;
        Ok(self.call(request, CallKind::UnnumberedWrite, call).await?.0.token)
    }

    /// Returns the join tokens that are still valid.
    pub async fn join_tokens(&self) -> Result<Vec<JoinToken>, ClientError> {
        let call =
            async |channel, request| IdentityServiceClient::new(channel).list_join_tokens(request).await;
        Ok(self.call(ListJoinTokensRequest {}, CallKind::ReadOnly, call).await?.0.tokens)
    }

    /// Revokes a join token by its id in [`Client::join_tokens`].
    pub async fn revoke_join_token(&self, id: String) -> Result<(), ClientError> {
        let call =
            async |channel, request| IdentityServiceClient::new(channel).revoke_join_token(request).await;
        self.call(RevokeJoinTokenRequest { id }, CallKind::UnnumberedWrite, call).await.map(drop)
    }

    /// Issues an access token (JWT) to a client. Returns it with its id.
    pub async fn issue_access_token(
        &self,
        tenant: &str,
        user: &str,
        life_s: u64,
    ) -> Result<(String, String), ClientError> {
        let request = IssueAccessTokenRequest { tenant: tenant.to_owned(), user: user.to_owned(), life_s };
        let call =
            async |channel, request| IdentityServiceClient::new(channel).issue_access_token(request).await;
        let issued = self.call(request, CallKind::UnnumberedWrite, call).await?.0;
        Ok((issued.token, issued.id))
    }

    /// Refuses an access token, given by itself or by its id.
    pub async fn revoke_access_token(&self, token: String) -> Result<(), ClientError> {
        let call =
            async |channel, request| IdentityServiceClient::new(channel).revoke_access_token(request).await;
        self.call(RevokeAccessTokenRequest { token }, CallKind::UnnumberedWrite, call).await.map(drop)
    }

    /// Refuses all certificates that a coordinator or a node, named by its number, or an operator has until now.
    pub async fn revoke_certificates(&self, role: Role, name: &str) -> Result<(), ClientError> {
        self.revoke_certificates_with_report(role, name).await.map(drop)
    }

    /// Revokes certificates. For an admin, it returns what has ended with them and what is left.
    pub async fn revoke_certificates_with_report(
        &self,
        role: Role,
        name: &str,
    ) -> Result<Option<RevocationReport>, ClientError> {
        let request = RevokeCertificatesRequest { role: role.to_string(), name: name.to_owned() };
        let call =
            async |channel, request| IdentityServiceClient::new(channel).revoke_certificates(request).await;
        Ok(self.call(request, CallKind::UnnumberedWrite, call).await?.0.report)
    }

    /// Refuses everybody without a certificate in a cluster that was open.
    pub async fn close_cluster(&self) -> Result<(), ClientError> {
        let call = async |channel, request| IdentityServiceClient::new(channel).close_cluster(request).await;
        self.call(CloseClusterRequest {}, CallKind::ReadOnly, call).await.map(drop)
    }

    /// Adds a certificate authority, which issues certificates for `certificate_life_s` seconds. Without a certificate and a key it is a new
    /// one, and with 0 seconds its certificates live as long as those of the present one.
    pub async fn add_authority(
        &self,
        certificate: String,
        key: String,
        certificate_life_s: u64,
    ) -> Result<(), ClientError> {
        let request = AddAuthorityRequest { certificate, key, certificate_life_s };
        let call = async |channel, request| IdentityServiceClient::new(channel).add_authority(request).await;
        self.call(request, CallKind::UnnumberedWrite, call).await.map(drop)
    }
}
