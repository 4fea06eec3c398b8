//! The identity that a client expects in the certificate of an mTLS server.

use std::fmt;

use helixflow_base::{Identity, Region, Role};

/// In place of a uuid in the certificate that the nodes of a region share, where its issuer does not know the machines.
pub const ANY_NODE: &str = "any";

/// The right server among the members of a cluster.
#[derive(Clone, Debug, Default)]
pub enum ExpectedServer {
    /// Any member.
    #[default]
    Member,
    /// Any member with this role.
    Role(Role),
    /// This member, in whichever region it is.
    Holder(Identity),
}

impl ExpectedServer {
    /// Only the node with this uuid, or one with the certificate that the nodes of its region share.
    pub fn node(uuid: impl fmt::Display, region: &Region) -> Self {
        Self::Holder(Identity { role: Role::Node, region: Some(region.clone()), name: uuid.to_string() })
    }

    pub(super) fn is(&self, found: &Identity) -> bool {
        match self {
            Self::Member => true,
            Self::Role(role) => *role == found.role,
            Self::Holder(holder) => {
                let is_shared =
                    found.role == Role::Node && found.name == ANY_NODE && found.region == holder.region;
                holder.role == found.role && (holder.name == found.name || is_shared)
            }
        }
    }
}
