//! Reads message history for clients and for the HTTP API.

/// Parses Unix time in milliseconds, or an RFC 3339 time with any offset.
#[must_use]
pub fn parse_time_ms(text: &str) -> Option<u64> {
    text.parse().ok().or_else(|| {
        let time: jiff::Timestamp = text.parse().ok()?;
        Some(u64::try_from(time.as_millisecond()).unwrap_or(0))
    })
}
