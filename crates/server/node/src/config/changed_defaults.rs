//! The defaults that this release has changed, for `magpie check-config`.
//!
//! An operator runs that command with the new binary before an upgrade. The changelog has the
//! upgrade step of each change. Empty this list when you begin the next release.

use super::layers::Merged;
use super::problem::Problem;

/// The changes that affect this configuration. A certificate of `tls_client_ca` that is not a CA has
/// a warning instead.
pub(super) fn affecting(merged: &Merged, http: &magpie_admin::Config) -> Vec<Problem> {
    let settings = &merged.settings;
    let mut listeners = settings.listener.https_listen.iter().chain([&http.listen]);
    let changes = [
        (
            "trust_loopback",
            merged.is_default("trust_loopback")
                && !http.tokens.is_set()
                && listeners.any(|it| it.ip().is_loopback()),
            "a request on loopback needs a credential once the cluster has an API key or single sign-on, and one through a proxy always does. Give scripts and the dashboard an API key, or set false here to confirm",
        ),
        (
            "sso.other_client_ids",
            settings.sso.issuer.is_some() && merged.is_default("sso.other_client_ids"),
            "a token that was issued to another application than sso.client_id is refused. List the applications of your scripts here",
        ),
        (
            "cluster.delayed",
            merged.is_default("cluster.delayed"),
            "$delayed/, $history/, $from/, $chats/ and $timeline/ are never ordinary topics, and a message to $delayed/ is refused unless this is true. Set true to schedule messages, or false to confirm",
        ),
        (
            "cluster.chats",
            settings.cluster.chats,
            "a new membership of a topic needs a history rule for it, or the history \"none\"",
        ),
    ];
    changes
        .into_iter()
        .filter(|(_, applies, _)| *applies)
        .map(|(key, _, what)| merged.locate(key, format!("since 0.9.0, {what}")))
        .collect()
}
