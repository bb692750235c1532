//! Backups in a directory. The outer suite `backups` has S3 and the `age` tool.
#![expect(clippy::unwrap_used, reason = "tests")]

mod lineage;
mod pruning;
mod rollback;

use std::io::{Read as _, Write as _};
use std::time::Duration;

use age::armor::{ArmoredWriter, Format};
use age::secrecy::ExposeSecret as _;
use jiff::{SignedDuration, Timestamp};
use magpie_backup::{Base, Group, Header, Name, Section, Writer, preamble};
use magpie_state::{ClusterId, Version};
use tempfile::TempDir;

use super::*;

const CLUSTER: ClusterId = ClusterId(1 << 127);
/// Restored from the same cluster as [`CLUSTER`], or from it.
const RELATED: ClusterId = ClusterId(CLUSTER.0 + (1 << 40));
const UNRELATED: ClusterId = ClusterId(5);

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

/// A backup of one empty partition.
#[derive(Debug, Clone, Copy)]
struct Backup {
    cluster: ClusterId,
    name: Name,
    base: Option<Name>,
    index: u64,
    has_sidecar: bool,
}

struct Directory {
    location: Location,
    _dir: TempDir,
}

impl Directory {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self {
            location: Location::open(dir.path()).unwrap(),
            _dir: dir,
        }
    }

    fn store(&self, backup: Backup) {
        let Backup {
            cluster,
            name,
            index,
            ..
        } = backup;
        let (started_ms, base) = (
            name.time.as_millisecond().unsigned_abs(),
            backup.base.map(|it| it.to_string()),
        );
        let header = Header {
            per_partition: false,
            is_import: false,
            id: None,
            why_full: None,
            part: None,
            release: String::new(),
            data_format: Version(5),
            cluster,
            partitions: 1,
            started_ms,
            omits_history: false,
            base: base.clone().map(|name| Base {
                name,
                indexes: Vec::new(),
            }),
        };
        let mut writer = Writer::new(preamble(), &header).unwrap();
        for group in Group::all(1) {
            writer
                .section(Section {
                    group,
                    index,
                    term: 1,
                })
                .unwrap();
        }
        let mut bytes = writer.finish().unwrap();
        if name.is_encrypted {
            bytes.splice(..0, *b"age-encryption.org/v1\n");
        }
        let sidecar = Sidecar {
            part_bytes: Vec::new(),
            id: None,
            name: name.to_string(),
            cluster_id: cluster.to_string(),
            started_ms,
            bytes: bytes.len() as u64,
            sha256: String::new(),
            recipients: Vec::new(),
            omits_history: false,
            base,
            increments: 0,
            indexes: vec![index],
            full_indexes: Vec::new(),
        };
        std::fs::write(self.location.path(&sidecar.name), bytes).unwrap();
        if backup.has_sidecar {
            let file = self.location.path(&format!("{name}.json"));
            std::fs::write(file, serde_json::to_vec(&sidecar).unwrap()).unwrap();
        }
    }

    /// Stores a chain, whose first hour is that of the full backup, and whose log indexes count from `index`.
    fn store_chain(&self, cluster: ClusterId, index: u64, hours: &[i64]) {
        let mut base = None;
        for (index, hour) in (index..).zip(hours) {
            let name = name(*hour, base.is_some());
            self.store(Backup {
                cluster,
                name,
                base: base.replace(name),
                index,
                has_sidecar: true,
            });
        }
    }

    fn catalog(&self, hour: i64) -> Catalog {
        Catalog::read(
            &Listing::of(&self.location).unwrap(),
            &Identities::default(),
            at(hour),
        )
    }

    /// The hours of the full backups whose chains `--keep` removes.
    fn obsolete(&self, keep: usize, written: Name, hour: i64) -> Vec<i64> {
        let catalog = self.catalog(hour);
        let chains = catalog.obsolete(CLUSTER, keep.try_into().unwrap(), written);
        Vec::from_iter(
            chains
                .iter()
                .map(|it| it.links[0].name.time.duration_since(at(0)).as_hours()),
        )
    }

    /// The name of the base, or the reason why there is none.
    fn base(&self, hour: i64, recipients: &[String]) -> String {
        let wanted = Wanted {
            cluster: CLUSTER,
            now: at(hour),
            full_every: Duration::from_secs(24 * 3600),
            recipients,
            omits_history: false,
        };
        self.catalog(hour)
            .base(&wanted)
            .map_or_else(|why| why, |it| it.name)
    }
}

#[test]
fn only_a_complete_and_recent_chain_of_this_cluster_is_continued() {
    let dir = Directory::new();
    assert_eq!(dir.base(0, &[]), "there is no earlier backup");
    dir.store_chain(RELATED, 100, &[5, 7]);
    assert!(dir.base(8, &[]).contains("of another cluster"));
    dir.store_chain(CLUSTER, 0, &[0, 1]);
    dir.store_chain(CLUSTER, 2, &[2, 4, 6]);
    assert_eq!(dir.base(25, &[]), name(6, true).to_string());
    assert!(dir.base(26, &[]).contains("--full-every"));
    assert!(dir.base(8, &["age1".to_owned()]).contains("--encrypt-to"));
    for lost in [name(2, false), name(4, true), name(6, true)] {
        for file in [lost.to_string(), format!("{lost}.json")] {
            std::fs::remove_file(dir.location.path(&file)).unwrap();
            let expected = match lost == name(6, true) && file.ends_with("json") {
                true => name(4, true).to_string(),
                false => "is incomplete".to_owned(),
            };
            assert!(dir.base(8, &[]).ends_with(&expected), "{file}");
        }
        dir.store_chain(CLUSTER, 2, &[2, 4, 6]);
    }
    std::fs::write(dir.location.path(&name(4, true).to_string()), "ab").unwrap();
    assert!(dir.base(8, &[]).ends_with("is incomplete"));
}

#[test]
fn a_backup_from_the_future_costs_one_full_backup() {
    // The cluster may have been idle since.
    for index in [1, 2] {
        let dir = Directory::new();
        dir.store_chain(CLUSTER, 1, &[9000]);
        assert!(dir.base(1, &[]).contains("after this machine's clock"));
        dir.store_chain(CLUSTER, index, &[1]);
        assert_eq!(dir.base(2, &[]), name(1, false).to_string());
        assert_eq!(
            dir.catalog(2).choose(None, None).unwrap().name,
            name(1, false)
        );
    }
}

#[test]
fn a_new_backup_replaces_no_other() {
    let dir = Directory::new();
    dir.store_chain(CLUSTER, 0, &[2]);
    let listing = Listing::of(&dir.location).unwrap();
    assert_eq!(listing.next_time(at(1)), at(1));
    assert_eq!(
        listing.next_time(at(2)),
        at(2) + SignedDuration::from_secs(1)
    );

    let file = name(3, false).to_string();
    let slower = dir.location.create(&file, 0).unwrap();
    dir.store_chain(UNRELATED, 0, &[3]);
    assert_eq!(
        slower.commit().unwrap_err().kind(),
        std::io::ErrorKind::AlreadyExists
    );
    assert!(dir.catalog(4).of(UNRELATED)[0].is_complete);
}

#[test]
fn the_partial_file_of_a_running_job_stays_whatever_its_age() {
    let dir = Directory::new();
    let running = dir.location.create("slow", 0).unwrap();
    for file in std::fs::read_dir(dir.location.path("")).unwrap() {
        let file = std::fs::File::open(file.unwrap().path()).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
    }
    drop(dir.location.create("other", 0).unwrap());
    running.commit().unwrap();
}

#[test]
fn an_armored_file_is_decrypted_as_people_save_it() {
    let key = age::x25519::Identity::generate();
    let encryptor = age::Encryptor::with_recipients([&key.to_public() as _].into_iter()).unwrap();
    let armor = ArmoredWriter::wrap_output(Vec::new(), Format::AsciiArmor).unwrap();
    let mut output = encryptor.wrap_output(armor).unwrap();
    output.write_all(b"secret").unwrap();
    let text = String::from_utf8(output.finish().unwrap().finish().unwrap()).unwrap();
    let mut identities = Identities::default();
    identities.add(key.to_string().expose_secret()).unwrap();
    for text in [
        format!("\u{feff}\n{text}\n"),
        text.replace('\n', "\r\n"),
        text,
    ] {
        let mut plain = String::new();
        let input = Box::new(std::io::Cursor::new(text));
        identities
            .decrypt(input)
            .unwrap()
            .read_to_string(&mut plain)
            .unwrap();
        assert_eq!(plain, "secret");
    }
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
