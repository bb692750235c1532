//! Parses the URL of `-L`, as `mosquitto_pub` does: `mqtt://[USER[:PASSWORD]@]HOST[:PORT]/TOPIC`.

use std::str::FromStr;

/// The parts of the URL. Other options override them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServerUrl {
    pub(crate) is_tls: bool,
    pub(crate) is_websocket: bool,
    pub(crate) username: Option<String>,
    pub(crate) password: Option<String>,
    pub(crate) host: String,
    pub(crate) port: Option<u16>,
    /// Everything after the slash that follows host and port. It is not percent_decode, because a topic may contain any character.
    pub(crate) path: Option<String>,
}

impl FromStr for ServerUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const FORM: &str = "write mqtt://[USER[:PASSWORD]@]HOST[:PORT]/TOPIC";
        let (scheme, rest) = text.split_once("://").ok_or(FORM)?;
        let (is_tls, is_websocket) = match scheme.to_ascii_lowercase().as_str() {
            "mqtt" | "tcp" => (false, false),
            "mqtts" | "ssl" => (true, false),
            "ws" => (false, true),
            "wss" => (true, true),
            _ => {
                return Err(format!(
                    "{scheme}:// is not one of mqtt://, mqtts://, ws://, wss://"
                ));
            }
        };
        let (authority, path) = match rest.split_once('/') {
            Some((authority, path)) => (authority, Some(path).filter(|path| !path.is_empty())),
            None => (rest, None),
        };
        let (user, server) = match authority.rsplit_once('@') {
            Some((user, server)) => (Some(user), server),
            None => (None, authority),
        };
        let (username, password) = match user.and_then(|user| user.split_once(':')) {
            Some((name, password)) => (Some(percent_decode(name)), Some(percent_decode(password))),
            None => (user.map(percent_decode), None),
        };
        let (host, port) = host_and_port(server)?;
        if host.is_empty() {
            return Err(format!("the URL has no host; {FORM}"));
        }
        Ok(Self {
            is_tls,
            is_websocket,
            username,
            password,
            host: host.to_owned(),
            port,
            path: path.map(str::to_owned),
        })
    }
}

/// Splits `HOST[:PORT]`. An IPv6 address is in brackets.
fn host_and_port(server: &str) -> Result<(&str, Option<u16>), String> {
    let (host, port) = match server.strip_prefix('[') {
        Some(rest) => {
            let (host, after) = rest.split_once(']').ok_or("the bracket is not closed")?;
            (host, after.strip_prefix(':'))
        }
        None => match server.split_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (server, None),
        },
    };
    let port = port.map(|port| {
        let number = port.parse::<u16>();
        number.map_err(|_| format!("{port:?} is not a port"))
    });
    Ok((host, port.transpose()?))
}

/// Decodes a user name or password, such as `%40` to `@`. A percent sign without two hex digits stays as it is.
fn percent_decode(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        let digits = after.get(..2).filter(|_| *first == b'%');
        let digits = digits.and_then(|digits| std::str::from_utf8(digits).ok());
        let digits = digits.filter(|digits| digits.bytes().all(|it| it.is_ascii_hexdigit()));
        match digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => {
                bytes.push(byte);
                rest = &after[2..];
            }
            None => {
                bytes.push(*first);
                rest = after;
            }
        }
    }
    String::from_utf8(bytes).unwrap_or_else(|_| text.to_owned())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_url_has_server_credentials_and_topic() {
        let url: ServerUrl = "mqtts://ann:p%40ss:100%@[::1]:8884/a/+/c?#"
            .parse()
            .unwrap();
        assert!(url.is_tls && !url.is_websocket);
        assert_eq!(url.username.as_deref(), Some("ann"));
        assert_eq!(url.password.as_deref(), Some("p@ss:100%"));
        assert_eq!((url.host.as_str(), url.port), ("::1", Some(8884)));
        assert_eq!(url.path.as_deref(), Some("a/+/c?#"));

        let url: ServerUrl = "WS://example.com/".parse().unwrap();
        assert!(url.is_websocket && !url.is_tls);
        assert_eq!((url.username, url.port, url.path), (None, None, None));
        assert_eq!(
            "mqtt://h//a".parse::<ServerUrl>().unwrap().path.unwrap(),
            "/a"
        );
    }

    #[test]
    fn an_invalid_url_is_explained() {
        for (text, part) in [
            ("localhost/a", "write mqtt://"),
            ("http://localhost/a", "http:// is not one of"),
            ("mqtt:///a", "no host"),
            ("mqtt://h:x/a", "\"x\" is not a port"),
            ("mqtt://h:70000/a", "not a port"),
            ("mqtt://[::1/a", "bracket"),
        ] {
            let error = text.parse::<ServerUrl>().unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
