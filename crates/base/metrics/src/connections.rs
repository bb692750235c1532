//! The metrics of listeners and client connections.

crate::description::declare! {
    /// Failed accepts, for instance for lack of file descriptors.
    ACCEPT_ERRORS_TOTAL: Counter = "magpie_accept_errors_total";
    /// Open connections whose certificate chain has this CA. `key` is the start of its key's
    /// SHA-256.
    CLIENT_CA_CONNECTIONS: Gauge(ca, key) = "magpie_client_ca_connections";
    /// Completed TLS handshakes whose certificate chain has this CA.
    CLIENT_CA_HANDSHAKES_TOTAL: Counter(ca, key) = "magpie_client_ca_handshakes_total";
    /// Time from reading a CONNECT, or its last AUTH, to writing a successful CONNACK.
    CONNECT_DURATION_SECONDS: Histogram = "magpie_connect_duration_seconds";
    /// Open client connections.
    CONNECTIONS: Gauge = "magpie_connections";
    /// Closed client connections, by cause.
    CONNECTIONS_CLOSED_TOTAL: Counter(cause = [
        "client", "lost", "connect_timeout", "keep_alive_timeout", "refused", "violation", "unanswered", "publish_refused",
        "taken_over", "shutting_down", "kicked", "mailbox_full", "banned", "not_authorized", "certificate_revoked",
        "token_revoked", "rate_too_high", "memory", "evicted",
    ]) = "magpie_connections_closed_total";
    /// Network connections closed before CONNECT, by reason.
    CONNECTIONS_REFUSED_TOTAL: Counter(reason) = "magpie_connections_refused_total";
    /// CONNECT packets refused, by reason code.
    CONNECTS_REFUSED_TOTAL: Counter(reason = [
        "ProtocolError", "UnsupportedProtocolVersion", "ClientIdentifierNotValid", "BadUserNameOrPassword", "NotAuthorized",
        "ServerUnavailable", "ServerBusy", "Banned", "BadAuthenticationMethod", "TopicNameInvalid", "QuotaExceeded",
    ]) = "magpie_connects_refused_total";
    /// Accepted network connections.
    CONNECTS_TOTAL: Counter = "magpie_connects_total";
    /// Open connections that have not sent CONNECT.
    HALF_OPEN_CONNECTIONS: Gauge = "magpie_half_open_connections";
    /// Expiry time of a named listener's own TLS certificate, in Unix seconds.
    LISTENER_CERTIFICATE_EXPIRES_SECONDS: Gauge(listener) = "magpie_listener_certificate_expires_seconds";
    /// A digest of a listener's trusted CAs and revoked certificates.
    LISTENER_CLIENT_CA_DIGEST: Gauge(listener) = "magpie_listener_client_ca_digest";
    /// When the first CA of a listener's clients expires, in Unix seconds.
    // It covers `tls_client_ca`, and the chains of the connected clients.
    LISTENER_CLIENT_CA_EXPIRES_SECONDS: Gauge(listener) = "magpie_listener_client_ca_expires_seconds";
    /// Open client connections of a listener.
    LISTENER_CONNECTIONS: Gauge(listener) = "magpie_listener_connections";
    /// Network connections to a listener, including those that it refused.
    LISTENER_CONNECTS_TOTAL: Counter(listener) = "magpie_listener_connects_total";
    /// When a listener's first revocation list becomes outdated, in Unix seconds; 0 if never.
    LISTENER_CRL_NEXT_UPDATE_SECONDS: Gauge(listener) = "magpie_listener_crl_next_update_seconds";
    /// Connections that a limit, a ban or an incomplete handshake ended before MQTT began.
    LISTENER_REFUSALS_TOTAL: Counter(listener) = "magpie_listener_refusals_total";
    /// Closed connections whose last packets could not be written in time.
    SLOW_CLOSES_TOTAL: Counter = "magpie_slow_closes_total";
    /// Expiry time of the certificate in the top-level tls_cert, in Unix seconds.
    TLS_CERTIFICATE_EXPIRES_SECONDS: Gauge = "magpie_tls_certificate_expires_seconds";
    /// Completed TLS handshakes of MQTT clients, by kind: full or resumed.
    TLS_HANDSHAKES_TOTAL: Counter(kind) = "magpie_tls_handshakes_total";
    /// Reloads of the listeners' certificates, client CAs and revocation lists, by outcome.
    TLS_RELOADS_TOTAL: Counter(outcome) = "magpie_tls_reloads_total";
}
