//! Servers that know nothing newer than 3.1.1.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use magpie_tests::run;

/// What such a server does with a CONNECT of version 5.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Refusal {
    /// As 3.1.1 wants it: return code 1.
    Told,
    /// Also seen: it just closes.
    Closed,
    /// It answers as if it understood, in the form of 3.1.1.
    Ignored,
}

#[test]
fn pub_goes_on_with_3_1_1() {
    for refusal in [Refusal::Told, Refusal::Closed, Refusal::Ignored] {
        let (port, server) = serve(refusal, 2);
        let (code, _, error) = run(&["pub", "-p", &port, "-t", "a", "-q", "1", "-m", "hello"]);
        assert_eq!(code, 0, "{refusal:?}: {error}");
        assert_eq!(server.join().unwrap(), [5, 4], "{refusal:?}");
    }
}

#[test]
fn a_version_that_somebody_asks_for_is_the_only_one() {
    for (version, expected) in [("5", 5), ("311", 4)] {
        let (port, server) = serve(Refusal::Told, 1);
        let line = [
            "pub", "-p", &port, "-t", "a", "-n", "-q", "1", "-V", version,
        ];
        let (code, _, error) = run(&line);
        assert_eq!(code == 0, expected == 4, "{version}: {error}");
        assert_eq!(server.join().unwrap(), [expected]);
    }
}

/// Takes so many connections; gives the version of each.
fn serve(refusal: Refusal, connections: usize) -> (String, std::thread::JoinHandle<Vec<u8>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port().to_string();
    let server = std::thread::spawn(move || {
        let mut versions = Vec::new();
        for _ in 0..connections {
            let (mut stream, _) = listener.accept().unwrap();
            versions.push(converse(&mut stream, refusal));
        }
        versions
    });
    (port, server)
}

fn converse(stream: &mut TcpStream, refusal: Refusal) -> u8 {
    let connect = packet(stream).unwrap();
    // Behind the protocol's name.
    let version = connect[2 + 6];
    match refusal {
        Refusal::Told if version > 4 => {
            stream.write_all(&[0x20, 2, 0, 1]).unwrap();
            return version;
        }
        Refusal::Closed if version > 4 => return version,
        _ => stream.write_all(&[0x20, 2, 0, 0]).unwrap(),
    }
    while let Some(packet) = packet(stream) {
        if packet[0] >> 4 == 3 {
            // The packet id is behind the topic, which is "a".
            stream.write_all(&[0x40, 2, packet[5], packet[6]]).unwrap();
        }
    }
    version
}

/// A packet of less than 128 bytes; `None` at the end.
fn packet(stream: &mut TcpStream) -> Option<Vec<u8>> {
    let mut packet = vec![0; 2];
    stream.read_exact(&mut packet).ok()?;
    packet.resize(2 + usize::from(packet[1]), 0);
    stream.read_exact(&mut packet[2..]).ok()?;
    Some(packet)
}
