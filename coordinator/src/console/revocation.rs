//! Records which admin creates a credential, so that a revocation can tell what has ended and what is left.

use helixflow_model::{Identity, Peer, Role, UnixMillis};
use helixflow_policy::state::{ClusterState, Inviter, Revocation};
use helixflow_proto::context::CallContext;
use helixflow_proto::v1::{RemainingKey, RevocationReport};

use crate::certificates::token_id;

/// Returns the admin's certificate with which a call is made, if there is one.
pub(crate) fn calling_admin(context: &CallContext) -> Option<Inviter> {
    let Peer::Certified { identity: Identity { role: Role::Operator, name, .. }, issued_at } = &context.peer
    else {
        return None;
    };

    Some(Inviter { name: name.clone(), certificate: *issued_at })
}

/// Returns the name to record in a new key or join token.
pub(crate) fn creator(context: &CallContext) -> Option<String> {
    calling_admin(context).map(|admin| admin.name)
}

/// Describes the revocation of the person or the admin with this name. `state` is that before the revocation.
pub(crate) fn report_revocation(
    state: &ClusterState,
    name: &str,
    revocation: &Revocation,
    now: UnixMillis,
) -> RevocationReport {
    let is_revoked = |creator: &String| creator.eq_ignore_ascii_case(name);
    let mut report = RevocationReport {
        batches: revocation.batches.iter().cloned().collect(),
        ..RevocationReport::default()
    };

    for (digest, sign_in) in state.sign_ins().iter().filter(|(_, sign_in)| now < sign_in.expires) {
        report.sign_ins += u32::from(revocation.sign_ins.contains(digest));
        report.has_certificate |= sign_in.inviter.as_ref().is_some_and(|inviter| is_revoked(&inviter.name));
    }

    for (id, key) in state.keys().iter().filter(|(_, key)| key.expires.is_none_or(|end| now < end)) {
        let is_theirs = key.creator.as_ref().is_some_and(is_revoked);
        report.has_certificate |= is_theirs;

        if revocation.keys.contains(id) {
            report.keys.push(id.to_string());
        } else if is_theirs {
            let owner = key.owner.as_ref().map(|owner| owner.name.clone()).unwrap_or_default();
            report.remaining_keys.push(RemainingKey {
                id: id.to_string(),
                tenant: key.tenant.to_string(),
                owner,
            });
        } else if key.creator.is_none() && key.owner.is_none() {
            report.of_unknown_creators += 1;
        }
    }

    for (digest, token) in state.trust().tokens().iter().filter(|(_, token)| now < token.expires) {
        match &token.creator {
            Some(creator) if is_revoked(creator) => {
                report.has_certificate = true;
                report.remaining_join_tokens.push(token_id(digest));
            }
            Some(_) => {}
            None => report.of_unknown_creators += 1,
        }
    }

    report
}
