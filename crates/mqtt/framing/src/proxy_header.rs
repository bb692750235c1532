//! The PROXY protocol, versions 1 and 2, by which a load balancer reports the client's address at the start of a connection.

use core::net::SocketAddr;

use ppp::{HeaderResult, PartialResult, v1, v2};

/// The longest accepted header. A version 1 header has at most 107 bytes; the size of a version 2 header depends on its optional fields.
pub const HEADER_BYTES_MAX: usize = 2048;

/// The number of bytes that tell a header from MQTT, HTTP and TLS.
pub const SIGNATURE_BYTES: usize = 6;
const SIGNATURES: [&[u8; SIGNATURE_BYTES]; 2] = [b"PROXY ", b"\r\n\r\n\0\r"];

const VERSION_1_BYTES_MAX: usize = 107;

/// Flags of the field `PP2_TYPE_SSL`: the client uses TLS, and has presented a certificate on this connection or on an earlier one of its TLS session.
const CLIENT_TLS: u8 = 0x01;
const CLIENT_CERTIFICATE: u8 = 0x02 | 0x04;

/// The first bytes are not a PROXY header, or the header is too long.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the connection does not start with a PROXY header")]
pub struct Invalid;

/// The information that a load balancer sends about a connection before it forwards the client's bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyHeader {
    /// The client's address, or `None` for the load balancer's own connection, such as a health check.
    pub client: Option<SocketAddr>,
    /// The Common Name of the client's certificate, if the load balancer has ended TLS and reports that it has verified one.
    pub verified_name: Option<String>,
    /// The size of the header. The client's bytes follow it.
    pub length: usize,
}

/// Whether `bytes` begin like a header. Returns `None` while they are too few to decide.
pub fn begins(bytes: &[u8]) -> Option<bool> {
    let first = &bytes[..bytes.len().min(SIGNATURE_BYTES)];
    let is_possible = SIGNATURES.iter().any(|it| it.starts_with(first));
    (!is_possible || first.len() == SIGNATURE_BYTES).then_some(is_possible)
}

/// Parses the header at the start of `bytes`. Returns `None` while it is incomplete.
///
/// # Errors
/// No further bytes can make this a valid header.
pub fn parse(bytes: &[u8]) -> Result<Option<ProxyHeader>, Invalid> {
    if bytes.starts_with(b"PROXY") && !bytes.windows(2).any(|pair| pair == b"\r\n") {
        // The library treats a partial line that ends after a space as invalid instead of incomplete.
        let has_room = bytes.len() < VERSION_1_BYTES_MAX;
        return if has_room { Ok(None) } else { Err(Invalid) };
    }
    let result = HeaderResult::parse(bytes);
    if result.is_incomplete() {
        let has_room = bytes.len() < HEADER_BYTES_MAX;
        return if has_room { Ok(None) } else { Err(Invalid) };
    }
    let (client, verified_name, length) = match result {
        HeaderResult::V1(Ok(header)) => (client_v1(&header), None, header.header.len()),
        HeaderResult::V2(Ok(header)) => (client_v2(&header), verified_name(&header), header.len()),
        HeaderResult::V1(Err(_)) | HeaderResult::V2(Err(_)) => return Err(Invalid),
    };
    if length > HEADER_BYTES_MAX {
        return Err(Invalid);
    }
    Ok(Some(ProxyHeader {
        client,
        verified_name,
        length,
    }))
}

fn client_v1(header: &v1::Header<'_>) -> Option<SocketAddr> {
    match header.addresses {
        v1::Addresses::Tcp4(it) => Some((it.source_address, it.source_port).into()),
        v1::Addresses::Tcp6(it) => Some((it.source_address, it.source_port).into()),
        v1::Addresses::Unknown => None,
    }
}

fn client_v2(header: &v2::Header<'_>) -> Option<SocketAddr> {
    if header.command == v2::Command::Local {
        return None;
    }
    match header.addresses {
        v2::Addresses::IPv4(it) => Some((it.source_address, it.source_port).into()),
        v2::Addresses::IPv6(it) => Some((it.source_address, it.source_port).into()),
        v2::Addresses::Unix(_) | v2::Addresses::Unspecified => None,
    }
}

/// Section 2.2.6 of the protocol. A load balancer also sends the name of a certificate that it could not verify.
fn verified_name(header: &v2::Header<'_>) -> Option<String> {
    if header.command == v2::Command::Local {
        return None;
    }
    let tls = field(header.tlvs(), v2::Type::SSL)?;
    let ([flags, verify_error @ ..], fields) = tls.value.split_first_chunk::<5>()?;
    if flags & CLIENT_TLS == 0 || flags & CLIENT_CERTIFICATE == 0 || *verify_error != [0; 4] {
        return None;
    }
    let name = field(fields.into(), v2::Type::SSLCommonName)?;
    String::from_utf8(name.value.into_owned()).ok()
}

fn field(fields: v2::TypeLengthValues<'_>, kind: v2::Type) -> Option<v2::TypeLengthValue<'_>> {
    let mut fields = fields.map_while(Result::ok);
    fields.find(|it| it.kind == u8::from(kind))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn version_2(command: v2::Command) -> Vec<u8> {
        let addresses = v2::IPv4::new([192, 0, 2, 7], [192, 0, 2, 1], 51000, 1883);
        v2::Builder::with_addresses(v2::Version::Two | command, v2::Protocol::Stream, addresses)
            .build()
            .unwrap()
    }

    /// The header is found whole, and however it is cut; what follows is not looked at.
    fn check(header: &[u8], client: Option<&str>) {
        for cut in 0..header.len() {
            assert_eq!(parse(&header[..cut]), Ok(None), "{cut}");
            let is_decided = cut >= SIGNATURE_BYTES;
            assert_eq!(begins(&header[..cut]), is_decided.then_some(true), "{cut}");
        }
        let mut bytes = header.to_vec();
        bytes.extend_from_slice(b"\x10\x0c");
        let found = parse(&bytes).unwrap().unwrap();
        assert_eq!(found.client, client.map(|it| it.parse().unwrap()));
        assert_eq!(found.length, header.len());
    }

    #[test]
    fn reads_version_1() {
        let tcp4 = b"PROXY TCP4 192.0.2.7 192.0.2.1 51000 1883\r\n";
        check(tcp4, Some("192.0.2.7:51000"));
        let tcp6 = b"PROXY TCP6 2001:db8::7 2001:db8::1 51000 1883\r\n";
        check(tcp6, Some("[2001:db8::7]:51000"));
        check(b"PROXY UNKNOWN\r\n", None);
    }

    #[test]
    fn reads_version_2() {
        check(&version_2(v2::Command::Proxy), Some("192.0.2.7:51000"));
        check(&version_2(v2::Command::Local), None);
        let addresses = v2::IPv6::new(
            [0x2001_0db8_u128 << 96 | 7; 1].map(u128::to_be_bytes)[0],
            [0; 16],
            51000,
            1883,
        );
        let header = v2::Builder::with_addresses(
            v2::Version::Two | v2::Command::Proxy,
            v2::Protocol::Stream,
            addresses,
        );
        check(&header.build().unwrap(), Some("[2001:db8::7]:51000"));
    }

    #[test]
    fn only_a_verified_certificate_gives_a_name() {
        let name = |command, tls: &[u8]| {
            let addresses = v2::IPv4::new([192, 0, 2, 7], [192, 0, 2, 1], 51000, 1883);
            let version = v2::Version::Two | command;
            let header = v2::Builder::with_addresses(version, v2::Protocol::Stream, addresses);
            let header = header.write_tlv(v2::Type::ALPN, b"mqtt").unwrap();
            let header = header.write_tlv(v2::Type::SSL, tls).unwrap();
            parse(&header.build().unwrap())
                .unwrap()
                .unwrap()
                .verified_name
        };
        let fields = b"\x21\0\x07TLSv1.2\x22\0\x04pump";
        for (flags, error) in (0..8).flat_map(|flags| [(flags, 0), (flags, 10)]) {
            let tls = [&[flags, 0, 0, 0, error][..], fields].concat();
            let is_verified = matches!(flags, 3 | 5 | 7) && error == 0;
            assert_eq!(
                name(v2::Command::Proxy, &tls).as_deref(),
                is_verified.then_some("pump")
            );
            assert_eq!(name(v2::Command::Local, &tls), None);
            for cut in 0..tls.len() {
                assert_eq!(name(v2::Command::Proxy, &tls[..cut]), None, "{cut}");
            }
        }
    }

    #[test]
    fn refuses_what_is_none() {
        for bytes in [
            &b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x3c\x00\x00"[..],
            b"PROXY TCP4 192.0.2.7 192.0.2.1 51000 188333\r\n",
            b"GET /mqtt HTTP/1.1\r\n",
        ] {
            assert_eq!(parse(bytes), Err(Invalid));
        }
    }

    #[test]
    fn a_header_may_not_be_too_long() {
        let mut bytes = version_2(v2::Command::Proxy);
        bytes[14..16].copy_from_slice(&u16::MAX.to_be_bytes());
        bytes.resize(HEADER_BYTES_MAX, 0);
        assert_eq!(parse(&bytes), Err(Invalid));
        bytes.resize(16 + usize::from(u16::MAX), 0);
        assert_eq!(parse(&bytes), Err(Invalid));
    }
}
