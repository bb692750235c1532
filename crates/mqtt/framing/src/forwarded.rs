//! The client's address behind HTTP proxies, from the header `X-Forwarded-For`.
//!
//! Each proxy appends the address that it received the request from. The client can write anything to the left of that, so the list is read from
//! the right, and only as far as the proxies are trusted.

use core::net::{IpAddr, Ipv6Addr, SocketAddr};

use crate::upgrade::FIELDS_MAX;

/// The address of the client that sent `request` through the trusted proxy `proxy`: the rightmost address that is not trusted.
///
/// If the list ends first, or has an entry that is not an address, the last trusted hop counts as the client. The port is 0 if the entry has none.
pub fn client(
    request: &[u8],
    proxy: SocketAddr,
    is_trusted: impl Fn(IpAddr) -> bool,
) -> SocketAddr {
    let mut fields = [httparse::EMPTY_HEADER; FIELDS_MAX];
    let mut parsed = httparse::Request::new(&mut fields);
    if !parsed.parse(request).is_ok_and(|it| it.is_complete()) {
        return proxy;
    }
    let values = (parsed.headers.iter())
        .filter(|field| field.name.eq_ignore_ascii_case("x-forwarded-for"))
        .map(|field| field.value);
    client_in(values, proxy, is_trusted)
}

/// As [`client`], from the values of a request's `X-Forwarded-For` fields, in their order.
pub fn client_in<'a>(
    values: impl DoubleEndedIterator<Item = &'a [u8]>,
    proxy: SocketAddr,
    is_trusted: impl Fn(IpAddr) -> bool,
) -> SocketAddr {
    // The fields are split as bytes. Skipping a field that is not UTF-8 would let a client hide the entry that the proxy appended to it.
    let entries = values
        .rev()
        .flat_map(|value| value.rsplit(|byte| *byte == b','));
    let mut client = proxy;
    for hop in entries.map_while(address) {
        client = hop;
        if !is_trusted(hop.ip()) {
            break;
        }
    }
    client
}

/// Parses `192.0.2.7`, `2001:db8::7` or `[2001:db8::7]`; the first and the last may have a port.
fn address(entry: &[u8]) -> Option<SocketAddr> {
    let text = str::from_utf8(entry.trim_ascii()).ok()?;
    let (ip, port) = if let Ok(address) = text.parse::<SocketAddr>() {
        (address.ip(), address.port())
    } else if let Some(bracketed) = text.strip_prefix('[') {
        let ip: Ipv6Addr = bracketed.strip_suffix(']')?.parse().ok()?;
        (ip.into(), 0)
    } else {
        (text.parse().ok()?, 0)
    };
    Some(SocketAddr::new(ip.to_canonical(), port))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use proptest::prelude::*;

    use super::*;

    const PROXY: &str = "10.0.0.1:4000";

    /// The client of a request with these `X-Forwarded-For` fields. 10.0.0.0/8 is trusted.
    fn client_of(values: &[&[u8]]) -> String {
        let mut request = b"GET /mqtt HTTP/1.1\r\nX-Real-IP: 198.51.100.1\r\n".to_vec();
        for value in values {
            request.extend([b"x-Forwarded-for: ", *value, b"\r\nHost: a\r\n"].concat());
        }
        request.extend(b"\r\n");
        let is_trusted = |ip| matches!(ip, IpAddr::V4(ip) if ip.octets()[0] == 10);
        client(&request, PROXY.parse().unwrap(), is_trusted).to_string()
    }

    #[test]
    fn the_rightmost_untrusted_address_is_the_client() {
        let check = |values: &[&[u8]], expected| assert_eq!(client_of(values), expected);
        check(&[b"192.0.2.7"], "192.0.2.7:0");
        check(&[b"198.51.100.1, 10.0.0.3, 192.0.2.7"], "192.0.2.7:0");
        check(&[b"198.51.100.1,192.0.2.7 ,\t10.0.0.2"], "192.0.2.7:0");
        check(&[b"198.51.100.1", b"192.0.2.7", b"10.0.0.2"], "192.0.2.7:0");
        check(&[b"192.0.2.7, ::ffff:10.0.0.2"], "192.0.2.7:0");
        check(&[b"198.51.100.1", b"\xff, 192.0.2.7"], "192.0.2.7:0");
        check(&[b"10.0.0.3, 10.0.0.2"], "10.0.0.3:0");
        check(&[], PROXY);
    }

    #[test]
    fn addresses_may_have_ports_and_brackets() {
        for (entry, expected) in [
            ("192.0.2.7:51000", "192.0.2.7:51000"),
            ("2001:db8::7", "[2001:db8::7]:0"),
            ("2001:db8::7:80", "[2001:db8::7:80]:0"),
            ("[2001:db8::7]", "[2001:db8::7]:0"),
            ("[2001:db8::7]:51000", "[2001:db8::7]:51000"),
            ("[::ffff:192.0.2.7]:1", "192.0.2.7:1"),
        ] {
            assert_eq!(client_of(&[entry.as_bytes()]), expected);
        }
    }

    #[test]
    fn nothing_to_the_left_of_an_invalid_entry_counts() {
        for invalid in ["", "unknown", "unix:", "192.0.2", "[192.0.2.7]", "[::1"] {
            let last = format!("198.51.100.1, {invalid}");
            assert_eq!(client_of(&[last.as_bytes()]), PROXY, "{invalid}");
            assert_eq!(client_of(&[last.as_bytes(), b"10.0.0.2"]), "10.0.0.2:0");
        }
    }

    #[test]
    fn an_incomplete_request_names_no_client() {
        let request = b"GET / HTTP/1.1\r\nX-Forwarded-For: 198.51.100.1\r\nCookie: a";
        let proxy = PROXY.parse().unwrap();
        assert_eq!(client(request, proxy, |_| false), proxy);
    }

    /// Header values that a client might send.
    const FORGED: &str = r#"(?-u)([0-9a-f.:, \[\]"\x80-\xff]|10\.0\.0\.9|198\.51\.100\.1){0,20}"#;

    proptest! {
        #[test]
        fn a_client_cannot_choose_its_address(forged in proptest::string::bytes_regex(FORGED).unwrap()) {
            let appended = [&forged[..], b", 192.0.2.7"].concat();
            prop_assert_eq!(client_of(&[&forged, &appended]), "192.0.2.7:0");
            prop_assert_eq!(client_of(&[&forged, b"192.0.2.7"]), "192.0.2.7:0");
        }
    }
}
