//! The choice of a base, the removal of old chains, and encryption, in a directory. `tests/outer/backups` has S3 and the `age` tool.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::io::Read as _;
use std::num::NonZeroUsize;
use std::time::Duration;

use age::secrecy::ExposeSecret as _;
use jiff::{SignedDuration, Timestamp};
use magpie_backup::Name;
use magpie_state::ClusterId;

use super::*;

const CLUSTER: ClusterId = ClusterId(1 << 127);

fn at(hour: i64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 + hour * 3600).unwrap()
}

fn name(hour: i64, is_incremental: bool) -> Name {
    Name {
        time: at(hour),
        is_incremental,
        is_encrypted: false,
    }
}

/// Stores a chain, whose first hour is that of the full backup.
fn store(location: &Location, cluster: ClusterId, hours: &[i64]) {
    for (increments, hour) in hours.iter().enumerate() {
        let name = name(*hour, increments > 0).to_string();
        let mut output = Output::new(location.create(&name, 0).unwrap(), &[]).unwrap();
        output.write(b"abc").unwrap();
        let (bytes, sha256) = output.commit().unwrap();
        assert!(sha256.starts_with("ba7816bf"));
        let sidecar = Sidecar {
            name,
            cluster_id: cluster.to_string(),
            started_ms: 0,
            bytes,
            sha256,
            recipients: Vec::new(),
            omits_history: false,
            base: None,
            increments,
            indexes: Vec::new(),
            full_indexes: Vec::new(),
        };
        sidecar.write(location).unwrap();
    }
}

fn base(location: &Location, hour: i64, recipients: &[String]) -> String {
    let wanted = Wanted {
        now: at(hour),
        full_every: Duration::from_secs(24 * 3600),
        recipients,
        omits_history: false,
    };
    Listing::of(location)
        .unwrap()
        .base(&wanted)
        .map_or_else(|why| why, |it| it.name)
}

#[test]
fn only_a_complete_and_recent_chain_is_continued() {
    let dir = tempfile::tempdir().unwrap();
    let location = Location::open(dir.path()).unwrap();
    assert_eq!(base(&location, 0, &[]), "there is no earlier backup");
    store(&location, CLUSTER, &[0, 1]);
    store(&location, CLUSTER, &[2, 3, 4]);
    assert_eq!(base(&location, 25, &[]), name(4, true).to_string());
    assert!(base(&location, 26, &[]).contains("--full-every"));
    assert!(base(&location, 5, &["age1".to_owned()]).contains("--encrypt-to"));
    for lost in [name(2, false), name(3, true), name(4, true)] {
        let files = [lost.to_string(), format!("{lost}.json")];
        for file in files {
            std::fs::remove_file(location.path(&file)).unwrap();
            let expected = if lost == name(4, true) && file.ends_with("json") {
                name(3, true).to_string()
            } else {
                "is incomplete".to_owned()
            };
            assert!(base(&location, 5, &[]).ends_with(&expected), "{file}");
        }
        store(&location, CLUSTER, &[2, 3, 4]);
    }
    std::fs::write(location.path(&name(4, true).to_string()), "ab").unwrap();
    assert!(base(&location, 5, &[]).ends_with("is incomplete"));
}

#[test]
fn a_new_name_follows_the_newest() {
    let dir = tempfile::tempdir().unwrap();
    let location = Location::open(dir.path()).unwrap();
    store(&location, CLUSTER, &[2]);
    let (listing, minute) = (
        Listing::of(&location).unwrap(),
        SignedDuration::from_mins(1),
    );
    let following = at(2) + SignedDuration::from_secs(1);
    assert_eq!(listing.next_time(at(3), minute), at(3));
    assert_eq!(listing.next_time(at(2), minute), following);
    assert_eq!(listing.next_time(at(1), minute), at(1));
    assert_eq!(listing.next_time(at(1), SignedDuration::MAX), following);
}

#[test]
fn keep_counts_the_chains_of_this_cluster_and_of_its_predecessors() {
    let dir = tempfile::tempdir().unwrap();
    let location = Location::open(dir.path()).unwrap();
    store(&location, ClusterId(5), &[0, 1]);
    store(&location, ClusterId(CLUSTER.0 + 1), &[2, 3]);
    store(&location, CLUSTER, &[4, 5, 6]);
    store(&location, CLUSTER, &[7, 8]);
    std::fs::write(location.path("magpie-notes.txt"), "").unwrap();
    let foreign = Listing::of(&location).unwrap().prune(
        name(8, true),
        CLUSTER,
        NonZeroUsize::new(2).unwrap(),
    );
    assert_eq!(foreign.unwrap(), [name(0, false)]);
    let left = Listing::of(&location)
        .unwrap()
        .backups()
        .iter()
        .map(|it| it.time)
        .collect::<Vec<_>>();
    assert_eq!(left, [0, 1, 4, 5, 6, 7, 8].map(at));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 15);
}

#[test]
fn each_recipient_can_decrypt_and_nobody_else() {
    let dir = tempfile::tempdir().unwrap();
    let location = Location::open(dir.path()).unwrap();
    let keys = [(); 3].map(|()| age::x25519::Identity::generate());
    let recipients = Vec::from_iter(
        keys[..2]
            .iter()
            .map(|it| it.to_public().to_string().parse().unwrap()),
    );
    let mut output = Output::new(location.create("file", 0).unwrap(), &recipients).unwrap();
    output.write(b"secret").unwrap();
    output.commit().unwrap();
    let read = |key: Option<&age::x25519::Identity>| {
        let (mut identities, mut text) = (Identities::default(), String::new());
        if let Some(key) = key {
            identities
                .add(&format!(
                    "# a comment\r\n\r\n {}\r\n",
                    key.to_string().expose_secret()
                ))
                .unwrap();
        }
        let read = identities
            .decrypt(location.read("file").unwrap().0)
            .and_then(|mut it| it.read_to_string(&mut text));
        read.map_or_else(|error| error.to_string(), |_| text)
    };
    assert_eq!([read(Some(&keys[0])), read(Some(&keys[1]))], ["secret"; 2]);
    assert!(read(Some(&keys[2])).contains("other keys") && read(None).contains("with --identity"));
    let (public, private) = (recipients[0].to_string(), keys[0].to_string());
    assert!(
        Identities::default()
            .add(&public)
            .unwrap_err()
            .starts_with("line 1")
    );
    assert!(
        private
            .expose_secret()
            .parse::<Recipient>()
            .unwrap_err()
            .contains("private key")
    );
}
