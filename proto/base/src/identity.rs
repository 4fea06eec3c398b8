//! Peer identities, as named by mTLS certificates.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::{MAX_NAME_BYTES, is_name_byte};
use crate::{ClusterId, CoordinatorId, InvalidName, Region};

/// What the holder of a certificate is in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[warn(missing_docs)]
pub enum Role {
    /// A member of the Raft group.
    Coordinator,
    /// A machine that runs models.
    Node,
    /// A person or program that operates the cluster.
    Operator,
}

impl Role {
    const ALL: [Self; 3] = [Self::Coordinator, Self::Node, Self::Operator];

    /// Returns its name, as certificates and options have it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Coordinator => "coordinator",
            Self::Node => "node",
            Self::Operator => "operator",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The holder of a certificate. The certificate contains it as a SPIFFE id: `spiffe://CLUSTER/region/REGION/ROLE/NAME`, without the
/// region for an operator.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[warn(missing_docs)]
pub struct Identity {
    /// Its role.
    pub role: Role,
    /// Where it runs; `None` for an operator.
    pub region: Option<Region>,
    /// A coordinator's id, a node's uuid, or an operator's name.
    pub name: String,
}

impl Identity {
    /// Returns the identity of a coordinator.
    pub fn coordinator(id: CoordinatorId, region: Region) -> Self {
        Self { role: Role::Coordinator, region: Some(region), name: id.0.to_string() }
    }

    /// Returns the identity of a node, by the uuid that it keeps on its disk.
    pub fn node(uuid: impl fmt::Display, region: Region) -> Self {
        Self { role: Role::Node, region: Some(region), name: uuid.to_string() }
    }

    /// Returns the identity of an operator. The name follows the rules of all names, and has no `/`.
    pub fn operator(name: &str) -> Result<Self, InvalidName> {
        let is_valid = (1..=MAX_NAME_BYTES).contains(&name.len())
            && name.bytes().all(|byte| is_name_byte(byte) && byte != b'/');
        let operator = Self { role: Role::Operator, region: None, name: name.to_owned() };
        is_valid.then_some(operator).ok_or_else(|| InvalidName::new("operator", name))
    }

    /// Returns the same holder wherever it is. Revocations name it so.
    #[must_use]
    pub fn anywhere(&self) -> Self {
        Self { region: None, ..self.clone() }
    }

    /// Returns its SPIFFE id in a cluster.
    pub fn to_uri(&self, cluster: &ClusterId) -> String {
        let Self { role, region, name } = self;
        let region = region.as_ref().map(|region| format!("region/{region}/")).unwrap_or_default();
        format!("spiffe://{cluster}/{region}{role}/{name}")
    }

    /// Reads the SPIFFE id of a member or an operator of this cluster; `None` for any other text.
    pub fn from_uri(uri: &str, cluster: &ClusterId) -> Option<Self> {
        let path = uri.strip_prefix("spiffe://")?.strip_prefix(cluster.as_str())?.strip_prefix('/')?;
        let (place, name) = path.rsplit_once('/')?;
        let (place, role) = place.rsplit_once('/').unwrap_or(("", place));
        let role = Role::ALL.into_iter().find(|candidate| candidate.as_str() == role)?;
        let region = match role {
            Role::Operator if place.is_empty() => None,
            Role::Operator => return None,
            Role::Coordinator | Role::Node => Some(Region::new(place.strip_prefix("region/")?).ok()?),
        };
        Some(Self { role, region, name: name.to_owned() }).filter(|identity| !identity.name.is_empty())
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.role, self.name)
    }
}

/// What a server knows of whoever has opened a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Peer {
    /// The cluster runs without mTLS: no caller is asked for a certificate.
    Unchecked,
    /// It has a certificate of the cluster.
    Certified {
        /// The holder.
        identity: Identity,
        /// The number of the certificate, which revocations compare.
        issued_at: u64,
    },
    /// The connection is encrypted, and the peer has no certificate.
    Anonymous,
    /// A program on the server's machine that does not encrypt.
    Local {
        /// Whether it runs as the same user as the server, and so could read the server's key.
        same_user: bool,
    },
    /// A program on another machine that does not encrypt.
    Unencrypted,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_names_its_holder() {
        let cluster = ClusterId::new("alpha").expect("a valid name");
        let region = |name: &str| Region::new(name).expect("a valid name");
        for (identity, uri) in [
            (
                Identity::coordinator(CoordinatorId(3), region("eu-1")),
                "spiffe://alpha/region/eu-1/coordinator/3",
            ),
            (Identity::node("0a1b", region("eu/1")), "spiffe://alpha/region/eu/1/node/0a1b"),
            (Identity::operator("ann").expect("a valid name"), "spiffe://alpha/operator/ann"),
        ] {
            assert_eq!(identity.to_uri(&cluster), uri);
            assert_eq!(Identity::from_uri(uri, &cluster), Some(identity));
        }

        for other in [
            "spiffe://beta/operator/ann",
            "spiffe://alphabet/operator/ann",
            "spiffe://alpha/region/eu-1/operator/ann",
            "spiffe://alpha/node/0a1b",
            "spiffe://alpha/region/eu-1/king/1",
            "spiffe://alpha/operator/",
            "https://alpha/operator/ann",
        ] {
            assert_eq!(Identity::from_uri(other, &cluster), None, "{other}");
        }

        for name in ["", "a/b", "a b"] {
            assert!(Identity::operator(name).is_err(), "{name:?}");
        }
    }
}
