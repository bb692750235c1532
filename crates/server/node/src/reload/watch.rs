//! Decides when changed files are complete enough to be reloaded.
//!
//! It compares contents, because file times and notifications miss a replaced symlink, such as `..data` in a Kubernetes volume. Files are reloaded
//! once all of a part have stopped changing. The reload itself refuses a key that does not match its certificate, and a cut-off PEM section.

use super::part::File;

/// Checks that must find the same contents again before they are loaded.
const SETTLE_CHECKS: u64 = 1;
/// The same if a file has fewer PEM sections than before: its writer may be fetching the rest. This is still within a minute.
const SETTLE_CHECKS_IF_SHORTER: u64 = 8;
/// Checks between two attempts with the same contents.
const RETRY_CHECKS: u64 = 12;

/// The settings of a part with the contents of their files; `None` if a file cannot be read.
pub(super) type Contents = Vec<(String, Option<Vec<u8>>)>;

/// The last known contents of the files of one part. It has no `Debug`, because it holds keys.
pub(super) struct Watch {
    in_use: Contents,
    seen: Contents,
    /// Checks since `seen` last changed.
    unchanged_checks: u64,
    /// Even a return to the contents in use needs a reload then, which clears the alarm.
    has_failed: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// The files should be reloaded.
    Settled,
    /// The chain in this setting's file seems to be cut off, so only an operator may load it.
    LostIntermediates(String),
}

impl Watch {
    pub(super) fn new(contents: Contents) -> Self {
        Self {
            in_use: contents.clone(),
            seen: contents,
            unchanged_checks: 0,
            has_failed: false,
        }
    }

    pub(super) fn check(&mut self, contents: Contents) -> Option<Change> {
        self.unchanged_checks += 1;
        self.see(contents);
        if self.seen == self.in_use && !self.has_failed {
            return None;
        }
        let mut files = self
            .in_use
            .iter()
            .zip(&self.seen)
            .map(|((setting, before), (_, now))| {
                (
                    setting,
                    before.as_deref().unwrap_or_default(),
                    now.as_deref().unwrap_or_default(),
                )
            });
        let settle_checks = match files
            .clone()
            .any(|(_, before, now)| sections(now) < sections(before))
        {
            true => SETTLE_CHECKS_IF_SHORTER,
            false => SETTLE_CHECKS,
        };
        if self.unchanged_checks.checked_sub(settle_checks)? % RETRY_CHECKS != 0 {
            return None;
        }
        let cut_off = files.find(|(setting, before, now)| {
            setting.ends_with("tls_cert") && magpie_tls::has_lost_intermediates(before, now)
        });
        let Some((setting, ..)) = cut_off else {
            return Some(Change::Settled);
        };
        let change = Change::LostIntermediates(setting.clone());
        self.has_failed = true;
        Some(change)
    }

    /// `contents` were read just before the reload.
    pub(super) fn note_reload(&mut self, contents: Contents, has_failed: bool) {
        self.has_failed = has_failed;
        if !has_failed {
            self.in_use.clone_from(&contents);
        }
        self.see(contents);
    }

    fn see(&mut self, contents: Contents) {
        if contents != self.seen {
            self.seen = contents;
            self.unchanged_checks = 0;
        }
    }
}

/// Reads regular files only: a pipe would block, or lose its content.
pub(super) async fn read(files: &[File]) -> Contents {
    let files = files.to_vec();
    let read = |(setting, path): File| {
        let content = path.is_file().then(|| magpie_config::read_file(&path).ok());
        (setting, content.flatten())
    };
    let reading = tokio::task::spawn_blocking(move || files.into_iter().map(read).collect());
    // Fails only while the runtime shuts down.
    reading.await.unwrap_or_default()
}

fn sections(pem: &[u8]) -> usize {
    let lines = pem.split(|byte| *byte == b'\n');
    lines.filter(|line| line.starts_with(b"-----END ")).count()
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use rcgen::{CertificateParams, DistinguishedName, Issuer, KeyPair};

    use super::*;

    fn pair(certificate: &str, key: &str) -> Contents {
        vec![
            ("tls_cert".into(), Some(certificate.into())),
            ("tls_key".into(), Some(key.into())),
        ]
    }

    /// The numbers of the checks, from 1 to 15, that ask for a reload.
    fn reloads(watch: &mut Watch, contents: &Contents, has_failed: bool) -> Vec<u64> {
        let is_due = |_: &u64| {
            let is_due = watch.check(contents.clone()) == Some(Change::Settled);
            if is_due {
                watch.note_reload(contents.clone(), has_failed);
            }
            is_due
        };
        (1..=15).filter(is_due).collect()
    }

    #[test]
    fn files_are_reloaded_once_when_all_have_stopped_changing() {
        let mut watch = Watch::new(pair("old", "old"));
        assert_eq!(reloads(&mut watch, &pair("old", "old"), false), [0; 0]);
        for contents in [pair("n", "old"), pair("new", "old"), pair("new", "")] {
            assert_eq!(watch.check(contents), None);
        }
        assert_eq!(reloads(&mut watch, &pair("new", "new"), false), [2]);
    }

    #[test]
    fn a_failure_is_retried_and_ends_when_the_old_files_return() {
        let mut watch = Watch::new(pair("old", "old"));
        assert_eq!(reloads(&mut watch, &pair("new", "old"), true), [2, 14]);
        assert_eq!(reloads(&mut watch, &pair("old", "old"), false), [2]);
    }

    #[test]
    fn a_chain_that_stays_cut_off_after_its_leaf_is_never_loaded() {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        let issued = CertificateParams::default().signed_by(&key, &Issuer::new(params, &key));
        let issued = issued.unwrap().pem();
        let mut watch = Watch::new(pair(&issued.repeat(2), "key"));
        let changes = (0..25).filter_map(|_| watch.check(pair(&issued, "key")));
        assert_eq!(
            changes.collect::<Vec<_>>(),
            [(); 2].map(|()| Change::LostIntermediates("tls_cert".into()))
        );
    }

    #[test]
    fn a_file_with_fewer_certificates_waits_longer() {
        let end = "-----END CERTIFICATE-----\n";
        let mut watch = Watch::new(pair(&end.repeat(3), "key"));
        assert_eq!(
            reloads(&mut watch, &pair(&end.repeat(2), "key"), false),
            [9]
        );
    }
}
