//! The identities of certificate holders.

use helixflow_model::{Identity, Region, Role};

use super::InvalidMessage;
use crate::v1;

/// Reads the name of a role.
pub fn role(name: &str) -> Result<Role, InvalidMessage> {
    [Role::Coordinator, Role::Node, Role::Operator].into_iter().find(|role| role.as_str() == name).ok_or_else(
        || {
            InvalidMessage::new(
                "role",
                format_args!("{name:?} is not known: give coordinator, node or operator"),
            )
        },
    )
}

impl From<Identity> for v1::Identity {
    fn from(Identity { role, region, name }: Identity) -> Self {
        let region = region.map(|region| region.to_string()).unwrap_or_default();
        Self { role: role.to_string(), region, name }
    }
}

impl TryFrom<v1::Identity> for Identity {
    type Error = InvalidMessage;

    fn try_from(v1::Identity { role: kind, region, name }: v1::Identity) -> Result<Self, InvalidMessage> {
        let region = (!region.is_empty()).then(|| Region::new(region)).transpose();
        let region = region.map_err(|error| InvalidMessage::new("region", error))?;
        let role = role(&kind)?;

        if name.is_empty() {
            return Err(InvalidMessage::missing("name"));
        }
        if region.is_some() && role == Role::Operator {
            return Err(InvalidMessage::new("region", "admins have no region"));
        }

        Ok(Self { role, region, name })
    }
}
