//! The defaults that this release has changed, for `magpie check-config`.
//!
//! An operator runs that command with the new binary before an upgrade. The changelog has the
//! upgrade step of each change. Empty this list when you begin the next release.

use super::layers::Merged;
use super::problem::Problem;

/// The changes that affect this configuration. A missing `auth.jwt_audience` has a warning instead.
pub(super) fn affecting(merged: &Merged, broker: &magpie_broker::Config) -> Vec<Problem> {
    let auth = &merged.settings.auth;
    let allow_anonymous = merged.settings.listener.allow_anonymous;
    let mut endpoints = broker.endpoints().into_iter();
    let has_browser_certificates =
        endpoints.any(|it| it.transport.is_websocket() && it.takes_certificates());
    let changes = [
        (
            "session.mqtt3_over_limit",
            merged.is_default("session.mqtt3_over_limit"),
            "an MQTT 3 client whose QoS 1 or 2 message exceeds a limit is disconnected, and keeps the message. Set \"drop\" to acknowledge and drop it as before, or \"close\" to confirm",
        ),
        (
            "auth.jwt_lifetime_max",
            auth.has_jwt() && merged.is_default("auth.jwt_lifetime_max"),
            "a revocation of tokens without for_s never ends. Set the longest lifetime of your tokens here, so that revocations end after that time",
        ),
        (
            "allow_anonymous",
            allow_anonymous.map_or_else(|| auth.has_authenticators(), |it| !it),
            "while clients must log in, a new membership needs an ACL rule, and removing the last rule needs --open",
        ),
        (
            "websocket.origins",
            has_browser_certificates && broker.websocket.origins.is_empty(),
            "a web page of another host cannot connect with a client certificate. List the origins of your pages here",
        ),
    ];
    changes
        .into_iter()
        .filter(|(_, applies, _)| *applies)
        .map(|(key, _, what)| merged.locate(key, format!("since 0.9.0, {what}")))
        .collect()
}
