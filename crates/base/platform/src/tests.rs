//! The behaviour that both systems must have.

#![expect(clippy::unwrap_used, reason = "tests")]

use std::io::{ErrorKind, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::MetadataExt as _;
use std::thread::sleep;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::{disk, net, time, usage};

#[test]
fn only_allocating_extends_a_file() {
    let file = tempfile::tempfile().unwrap();
    disk::allocate(&file, 1 << 20).unwrap();
    assert_eq!(file.metadata().unwrap().len(), 1 << 20);
    let can_reserve = disk::can_reserve(&file);
    assert_eq!(disk::reserve(&file, 1 << 20, 1 << 20).is_ok(), can_reserve);
    let found = file.metadata().unwrap();
    assert_eq!(found.len(), 1 << 20);
    if can_reserve && !disk::copies_on_write(&std::env::temp_dir()).unwrap() {
        assert!(found.blocks() * 512 >= 2 << 20);
    }
}

#[test]
fn a_listener_on_all_addresses_takes_the_port_on_loopback() {
    let listener = TcpListener::bind("0.0.0.0:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let error = net::check_free(("127.0.0.1", port)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AddrInUse);
    net::check_free("127.0.0.1:0").unwrap();
}

#[test]
fn a_close_is_seen_behind_unread_bytes() {
    for linger in [None, Some(Duration::ZERO)] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client.write_all(b"unread").unwrap();
        let (socket, _) = listener.accept().unwrap();
        socket.peek(&mut [0]).unwrap();
        assert_eq!(net::silence_if_closed(&socket), None);

        // A linger time of zero turns the close into a reset.
        socket2::SockRef::from(&client).set_linger(linger).unwrap();
        drop(client);
        let is_closed = |_| {
            sleep(Duration::from_millis(10));
            net::silence_if_closed(&socket).is_some()
        };
        assert!((0..3000).any(is_closed), "{linger:?}");
    }
}

#[test]
fn the_time_since_boot_is_not_behind_the_monotonic_clock() {
    let before = time::since_boot();
    let start = std::time::Instant::now();
    sleep(Duration::from_millis(2));
    let awake = start.elapsed();
    assert!(time::since_boot() >= before + awake);
}

/// Each system counts in its own unit.
#[test]
fn cpu_usage_agrees_with_the_clock_of_the_process() {
    let clock = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap();
    let used = Duration::from_millis(100);
    while clock() < used {}
    let by_pid = usage::of(std::process::id()).unwrap();
    for cpu in [by_pid.cpu, usage::own().unwrap().0] {
        assert!((used / 2..clock() * 2).contains(&cpu), "{cpu:?}");
    }
}

#[test]
fn memory_is_measured() {
    let possible = 100_000..usage::memory_limit_bytes().unwrap();
    assert!(possible.contains(&usage::own().unwrap().1));
    assert!(possible.contains(&usage::of(std::process::id()).unwrap().resident_bytes));
}

#[test]
fn a_file_that_its_file_system_hides_counts_as_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let mut path = directory.path().join("LOCK");
    let file = std::fs::File::create(&path).unwrap();
    for (name, is_deleted) in [
        ("LOCK.1", false),
        (".nfs000000000a1b2c3d00000001", true),
        (".nfs.20051025.1f3a", true),
        (".fuse_hidden0000000200000001", true),
        (".nfs-notes", false),
    ] {
        let renamed = directory.path().join(name);
        std::fs::rename(&path, &renamed).unwrap();
        assert_eq!(crate::is_deleted(&file), is_deleted, "{name}");
        path = renamed;
    }
    std::fs::remove_file(path).unwrap();
    assert!(crate::is_deleted(&file));
}
