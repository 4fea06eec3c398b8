//! Sign-ins of the web console.

use helixflow_proto::v1::console_service_client::ConsoleServiceClient;
use helixflow_proto::v1::{
    CreateSignInLinkRequest, ListPeopleRequest, PersonSummary, RevocationReport, RevokePersonRequest,
    SignInLink,
};

use crate::endpoints::Client;
use crate::error::ClientError;
use crate::retry::CallKind;

impl Client {
    /// Creates a link that signs one browser in to the console.
    pub async fn create_sign_in_link(
        &self,
        request: CreateSignInLinkRequest,
    ) -> Result<SignInLink, ClientError> {
        let call =
            async |channel, request| ConsoleServiceClient::new(channel).create_sign_in_link(request).await;
        Ok(self.call(request, CallKind::UnnumberedWrite, call).await?.0)
    }

    /// Returns the people who have a sign-in or a key.
    pub async fn people(&self) -> Result<Vec<PersonSummary>, ClientError> {
        let call = async |channel, request| ConsoleServiceClient::new(channel).list_people(request).await;
        Ok(self.call(ListPeopleRequest {}, CallKind::ReadOnly, call).await?.0.people)
    }

    /// Ends all sign-ins of a person, revokes their keys, and cancels their batches.
    pub async fn revoke_person(&self, name: String) -> Result<(), ClientError> {
        self.revoke_person_with_report(name).await.map(drop)
    }

    /// Revokes a person, and returns what has ended and what is left.
    pub async fn revoke_person_with_report(
        &self,
        name: String,
    ) -> Result<Option<RevocationReport>, ClientError> {
        let call = async |channel, request| ConsoleServiceClient::new(channel).revoke_person(request).await;
        Ok(self.call(RevokePersonRequest { name }, CallKind::UnnumberedWrite, call).await?.0.report)
    }
}
