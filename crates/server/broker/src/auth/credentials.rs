//! Translates between MQTT and `magpie_auth`: a CONNECT becomes an authentication request, and a refusal becomes a reason code.
//!
//! The authenticators decide; this module does not.

use magpie_access::KeyHash;
use magpie_auth::{Refusal, Request};
use magpie_codec::{ProtocolVersion, ReasonCode};
use magpie_session::Credentials;
use magpie_state::CertificateChain;
use magpie_transport::Peer;

use crate::auth::access::Access;
use crate::listener_table::ListenerAuth;

/// Builds the request for the authenticators. It copies its fields, so that it does not pin the read buffer.
pub(crate) fn request(credentials: &Credentials, peer: &Peer, listener: ListenerAuth) -> Request {
    Request {
        client_id: credentials.client_id.compact(),
        username: credentials
            .username
            .as_ref()
            .map(magpie_codec::Text::compact),
        password: credentials
            .password
            .as_deref()
            .map(bytes::Bytes::copy_from_slice),
        remote: peer.remote,
        protocol_version: match credentials.version {
            ProtocolVersion::V3_1 => 3,
            ProtocolVersion::V3_1_1 => 4,
            ProtocolVersion::V5 => 5,
        },
        certificate: peer.certificate.clone(),
        authenticators: listener.authenticators,
        allow_anonymous: listener.allow_anonymous,
        is_loopback: listener.is_loopback,
    }
}

/// The key of the client's certificate, if this node has seen one.
pub(crate) fn client_key(peer: &Peer) -> Option<KeyHash> {
    let details = peer.certificate.as_ref()?.details.as_ref()?;
    Some(KeyHash(details.key_sha256))
}

/// The client's certificates, for a message that is published later.
pub(crate) fn stored_certificates(peer: &Peer) -> CertificateChain {
    let presented = peer.certificate.as_ref();
    presented.map(|it| it.chain.encode()).unwrap_or_default()
}

/// Like [`reason`], but says why a certificate has not authenticated a client that needed one.
pub(crate) fn explain(
    refusal: Refusal,
    access: &Access,
    peer: &Peer,
) -> (ReasonCode, &'static str) {
    let (code, why) = reason(refusal);
    let (Refusal::NotAuthorized, Some(number)) = (refusal, peer.listener) else {
        return (code, why);
    };
    let trusted_proxies = &access
        .listeners
        .get(number)
        .endpoint
        .proxy_certificates_from;
    let cause = match &peer.certificate {
        Some(names) => {
            let allowed = access.listeners.auth_of(peer).authenticators;
            access.authenticator.why_certificate_ignored(names, allowed)
        }
        None if trusted_proxies.is_empty() => None,
        None => Some(
            "no authenticator accepts the client: no trusted proxy has sent the name of a verified certificate; HAProxy needs send-proxy-v2-ssl-cn",
        ),
    };
    (code, cause.unwrap_or(why))
}

/// The reason code for CONNACK (or for DISCONNECT after re-authentication), and the text for the audit log.
pub(crate) const fn reason(refusal: Refusal) -> (ReasonCode, &'static str) {
    match refusal {
        Refusal::BadCredentials => (
            ReasonCode::BadUserNameOrPassword,
            "wrong user name or password",
        ),
        Refusal::PaddedPassword => (
            ReasonCode::BadUserNameOrPassword,
            "wrong user name or password; the password begins or ends with whitespace",
        ),
        Refusal::BadToken(why) => (ReasonCode::BadUserNameOrPassword, why),
        Refusal::NotAuthorized => (
            ReasonCode::NotAuthorized,
            "no authenticator accepts the client",
        ),
        Refusal::Busy => (
            ReasonCode::ServerBusy,
            "too many passwords are being checked",
        ),
        Refusal::Unavailable => (
            ReasonCode::ServerUnavailable,
            "the authenticator is unavailable",
        ),
        Refusal::BadAnswer(why) => (ReasonCode::ServerUnavailable, why),
    }
}
