//! The data of a tenant, and the evidence for compliance policies.

use helixflow_proto::v1::compliance_service_client::ComplianceServiceClient;
use helixflow_proto::v1::{CollectEvidenceRequest, EraseTenantRequest, FindTenantRequest, Finding};
use tonic::Streaming;

use crate::retry::CallKind;
use crate::{Client, ClientError};

/// An export has each stored response in one message, with its images.
const MAX_FINDING_BYTES: usize = 96 << 20;

impl Client {
    /// Searches every place of the cluster for the data of a tenant.
    pub async fn find_tenant(&self, request: FindTenantRequest) -> Result<Findings, ClientError> {
        let call = async |channel, request| {
            ComplianceServiceClient::new(channel)
                .max_decoding_message_size(MAX_FINDING_BYTES)
                .find_tenant(request)
                .await
        };
        self.call(request, CallKind::Download, call).await.map(Findings)
    }

    /// Removes a tenant and erases its data. That is complete if the findings end without an error.
    pub async fn erase_tenant(&self, tenant: &str) -> Result<Findings, ClientError> {
        let call = async |channel, request| ComplianceServiceClient::new(channel).erase_tenant(request).await;
        let request = EraseTenantRequest { tenant: tenant.to_owned() };
        self.call(request, CallKind::LongWrite, call).await.map(Findings)
    }

    /// Collects the evidence for compliance policies.
    pub async fn collect_evidence(&self, request: CollectEvidenceRequest) -> Result<Findings, ClientError> {
        let call =
            async |channel, request| ComplianceServiceClient::new(channel).collect_evidence(request).await;
        self.call(request, CallKind::Download, call).await.map(Findings)
    }
}

/// What was found or done, place by place.
#[derive(Debug)]
pub struct Findings((Streaming<Finding>, String));

impl Findings {
    /// Waits for the next one; `None` after the last.
    pub async fn next(&mut self) -> Result<Option<Finding>, ClientError> {
        let (findings, endpoint) = &mut self.0;
        findings.message().await.map_err(|status| ClientError::from_stream(status, endpoint.clone()))
    }
}
