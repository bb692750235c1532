//! The settings that restrict which client id an authenticated client may use.

use crate::{AuthConfig, By, Identity};

/// A client's claim to the client id that it may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdClaim {
    /// The client is refused if another user has a session with this id.
    Ordinary,
    /// A CA has vouched for the id, so the client replaces the session of any other user.
    Certified,
}

impl AuthConfig {
    /// Decides whether a client may use its client id. `is_assigned` says that the client sent an
    /// empty one.
    ///
    /// # Errors
    /// The reason for the audit log.
    pub fn claim_client_id(
        &self,
        identity: &Identity,
        is_assigned: bool,
    ) -> Result<IdClaim, &'static str> {
        if self.certificate_client_id && identity.by == By::Certificate {
            if !identity.has_name_as_id() {
                return Err(
                    "auth.certificate_client_id needs the certificate's name as the client id",
                );
            }
            return Ok(IdClaim::Certified);
        }
        if self.bind_client_ids && !is_assigned && !identity.has_bound_id() {
            return Err(
                "auth.bind_client_ids needs the client id USER-DEVICE, with no hyphen in DEVICE",
            );
        }
        Ok(IdClaim::Ordinary)
    }
}

impl Identity {
    /// Whether the client id is the user name, as `auth.certificate_client_id` requires.
    pub fn has_name_as_id(&self) -> bool {
        self.subject.username.as_ref() == Some(&self.subject.client_id)
    }

    /// Whether `auth.bind_client_ids` would let the client choose its client id.
    pub fn has_bound_id(&self) -> bool {
        let subject = &self.subject;
        // With a mere prefix, `ann` could take the ids of `ann-marie`.
        let owner = subject.client_id.rsplit_once('-').map(|(user, _)| user);
        subject.is_superuser || owner.is_some_and(|it| subject.username.as_deref() == Some(it))
    }
}
