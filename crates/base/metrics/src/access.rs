//! The metrics of authentication, authorization and the publish check.

crate::description::declare! {
    /// Refusals by this node: of a connection, publish, subscription, will, continued connection (stay) or API request.
    ACCESS_REFUSED_TOTAL: Counter(what) = "magpie_access_refused_total";
    /// Changes of users, ACL rules and bans that this node has applied.
    ACCESS_REVISION: Gauge = "magpie_access_revision";
    /// ACL rules of the cluster.
    ACL_RULES: Gauge = "magpie_acl_rules";
    /// API keys of the cluster, including expired ones until the next is added.
    API_KEYS: Gauge = "magpie_api_keys";
    /// API keys that expire within 14 days, in the last quarter of their life.
    // Keys made for less than a day do not count.
    API_KEYS_EXPIRING: Gauge = "magpie_api_keys_expiring";
    /// Audit log lines that could not be written in time.
    AUDIT_LOST_TOTAL: Counter = "magpie_audit_lost_total";
    /// Clients refused because the HTTP authenticator did not respond.
    AUTH_HTTP_ERRORS_TOTAL: Counter = "magpie_auth_http_errors_total";
    /// Failed reloads of the JWKS; the previous keys stay in use.
    AUTH_JWKS_ERRORS_TOTAL: Counter = "magpie_auth_jwks_errors_total";
    /// Users in the cache of verified passwords.
    AUTH_PASSWORD_CACHE_ENTRIES: Gauge = "magpie_auth_password_cache_entries";
    /// Passwords checked, by the slow hash or by the cache.
    AUTH_PASSWORD_CHECKS_TOTAL: Counter(by = ["hash", "cache"]) = "magpie_auth_password_checks_total";
    /// Bans of the cluster, including expired ones until the next change.
    BANS: Gauge = "magpie_bans";
    /// Time until the publish check has a result, including the wait for a turn.
    PUBLISH_CHECK_SECONDS: Histogram = "magpie_publish_check_seconds";
    /// Messages that wait for the service of the publish check.
    PUBLISH_CHECKS_PENDING: Gauge = "magpie_publish_checks_pending";
    /// Messages and wills checked, by result: allowed, replaced, denied, or failed (no valid
    /// answer).
    PUBLISH_CHECKS_TOTAL: Counter(result) = "magpie_publish_checks_total";
    /// PUBLISH packets denied by the ACL or by a history rule.
    PUBLISHES_DENIED_TOTAL: Counter = "magpie_publishes_denied_total";
    /// Users whose older tokens are revoked.
    TOKEN_REVOCATIONS: Gauge = "magpie_token_revocations";
    /// Users of the cluster.
    USERS: Gauge = "magpie_users";
}
