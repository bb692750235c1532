#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    IsCa, KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
};

use super::*;

/// 2030-01-01.
const YEAR_2030_S: u64 = 1_893_456_000;

struct Ca(CertifiedIssuer<'static, KeyPair>);

impl Ca {
    fn root(name: &str) -> Self {
        Self(
            CertifiedIssuer::self_signed(params(name, 1000), KeyPair::generate().unwrap()).unwrap(),
        )
    }

    fn intermediate(&self, name: &str, serial: u64) -> Self {
        let key = KeyPair::generate().unwrap();
        Self(CertifiedIssuer::signed_by(params(name, serial), key, &self.0).unwrap())
    }

    /// The chain of a device that presents only its own certificate.
    fn id(&self, serial: u64) -> Chain {
        self.verified(serial, &trusting(&[self]), &[]).unwrap()
    }

    fn verified(&self, serial: u64, cas: &ClientCas, presented: &[&Self]) -> Option<Chain> {
        let mut params = params("device", serial);
        params.is_ca = IsCa::NoCa;
        let device = params.signed_by(&KeyPair::generate().unwrap(), &self.0);
        let presented = Vec::from_iter(presented.iter().map(|it| it.0.der().clone()));
        cas.verify(device.unwrap().der(), &presented, UnixTime::now())
            .ok()
    }

    fn list(&self, serials: &[u64], until_year: i32) -> rcgen::CertificateRevocationList {
        let revoked = serials.iter().map(|&serial| RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        });
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(until_year, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.0).unwrap()
    }

    fn pem(&self, serials: &[u64]) -> String {
        self.list(serials, 2030).pem().unwrap()
    }
}

fn params(name: &str, serial: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, name);
    params.use_authority_key_identifier_extension = true;
    params.serial_number = Some(serial.into());
    params
}

fn trusting(cas: &[&Ca]) -> ClientCas {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, String::from_iter(cas.iter().map(|it| it.0.pem()))).unwrap();
    ClientCas::read(file.path()).unwrap()
}

fn load(cas: &[&Ca], lists: impl AsRef<[u8]>) -> Result<ClientCas, Error> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, lists).unwrap();
    trusting(cas).with_lists(file.path())
}

#[test]
fn every_list_of_a_file_applies_however_it_was_saved() {
    let (one, two) = (Ca::root("one"), Ca::root("two"));
    let lists = [
        one.list(&[1], 2030),
        two.list(&[200], 2030),
        one.list(&[3], 2030),
    ];
    let pems = lists.each_ref().map(|it| it.pem().unwrap());
    let ders = lists.each_ref().map(|it| it.der().to_vec());
    let pem = pems.concat();
    let windows = format!("\u{feff}{}", pem.replace('\n', "\r\n"));
    let texts = [
        pem.clone(),
        windows.clone(),
        pem.replace('\n', "\r"),
        pem.replace('\n', " "),
        pem.replace('\n', "\n    "),
        pems.each_ref().map(|it| it.trim_end()).concat(),
        pems.join("\u{feff}"),
        pems.join("Certificate Revocation List (CRL):\n  X509v3 CRL Number: 1\n"),
        one.0.pem() + &pem + "\u{1a}",
    ];
    let binary = [
        ders.concat(),
        [ders.concat(), b"\n".to_vec()].concat(),
        [&ders[0], pems[1].as_bytes(), pems[2].as_bytes()].concat(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
    ];
    let revoked = [one.id(1), two.id(200), one.id(3)];
    let valid = [two.id(1), one.id(200), one.id(2)];
    for (number, content) in texts
        .map(String::into_bytes)
        .iter()
        .chain(&binary)
        .enumerate()
    {
        let loaded = load(&[&one, &two], content).unwrap_or_else(|it| panic!("{number}: {it}"));
        assert!(revoked.iter().all(|it| loaded.is_revoked(it)), "{number}");
        assert!(!valid.iter().any(|it| loaded.is_revoked(it)), "{number}");
    }
}

#[test]
fn a_list_that_is_cut_off_or_in_another_encoding_is_not_skipped() {
    let ca = Ca::root("one");
    let (pem, der) = (ca.pem(&[1]), ca.list(&[1], 2030).der().to_vec());
    for whole in [pem.trim_end().as_bytes(), &der] {
        for length in 1..whole.len() {
            let content = [whole, &whole[..length]].concat();
            assert!(file::split(content).is_err(), "{length}");
        }
    }
    let utf_16 = Vec::from_iter(pem.encode_utf16().flat_map(u16::to_le_bytes));
    for second in [&der, &utf_16, &pem.as_bytes()[1..]] {
        assert!(file::split([pem.as_bytes(), second].concat()).is_err());
    }
    for padding in ["", "\n"] {
        let content = [
            &[0xFF, 0xFE],
            &utf_16[..],
            pem.as_bytes(),
            padding.as_bytes(),
        ];
        assert!(file::split(content.concat()).is_err());
    }
    for content in [String::new(), ca.0.pem(), "<html>404</html>".to_owned()] {
        let error = load(&[&ca], content).unwrap_err().to_string();
        assert!(error.contains("has no revocation list"), "{error}");
    }
}

#[test]
fn a_list_revokes_only_what_its_signer_has_issued() {
    let (old, renewed) = (Ca::root("one"), Ca::root("one"));
    for trusted in [&[&old, &renewed][..], &[&renewed]] {
        let loaded = load(trusted, old.pem(&[1])).unwrap();
        assert!(loaded.is_revoked(&old.id(1)));
        assert!(renewed.verified(1, &loaded, &[]).is_some());
    }
    // Neither is in the file, so their keys become known only in a handshake.
    let [first, second] = [7, 8].map(|serial| old.intermediate("middle", serial));
    let loaded = load(&[&old], first.pem(&[1])).unwrap();
    assert!(first.verified(1, &loaded, &[&first]).is_none());
    assert!(second.verified(1, &loaded, &[&first, &second]).is_some());
}

#[test]
fn a_list_beside_the_cas_applies_even_if_it_revokes_them_all() {
    let root = Ca::root("root");
    let middle = root.intermediate("middle", 7);
    let file = tempfile::NamedTempFile::new().unwrap();
    for (list, is_accepted) in [(String::new(), true), (root.pem(&[7]), false)] {
        std::fs::write(&file, middle.0.pem() + &list).unwrap();
        let loaded = ClientCas::read(file.path()).unwrap();
        let loaded = loaded.with_any_lists(file.path()).unwrap();
        assert_eq!(middle.verified(1, &loaded, &[]).is_some(), is_accepted);
    }
}

#[test]
fn a_list_with_a_damaged_signature_is_refused() {
    let ca = Ca::root("one");
    let mut der = ca.list(&[1], 2030).der().to_vec();
    *der.last_mut().unwrap() ^= 1;
    let error = load(&[&ca], der).unwrap_err().to_string();
    assert!(error.contains("signature does not match"), "{error}");
}

#[test]
fn a_stored_chain_is_judged_by_a_node_that_has_not_seen_its_ca() {
    let root = Ca::root("root");
    let middle = root.intermediate("middle", 7);
    let chain = middle.verified(1, &trusting(&[&root]), &[&middle]).unwrap();
    let stored = Chain::decode(&chain.encode());
    for (lists, expected) in [
        (middle.pem(&[1]), true),
        (root.pem(&[7]), true),
        (middle.pem(&[7]) + &root.pem(&[1]), false),
    ] {
        assert_eq!(load(&[&root], lists).unwrap().is_revoked(&stored), expected);
    }
}

#[test]
fn a_connection_needs_one_trusted_ca_in_its_chain() {
    let root = Ca::root("root");
    let middle = root.intermediate("middle", 7);
    let chain = middle.verified(1, &trusting(&[&root]), &[&middle]).unwrap();
    assert_eq!(trusting(&[&middle]).distrusts(&chain), None);
    let renewed = trusting(&[&Ca::root("root")]);
    assert_eq!(renewed.distrusts(&chain), Some(Distrust::CaRemoved));
    assert!(!renewed.is_revoked(&chain));
}

#[test]
fn the_digest_follows_the_cas_and_the_entries_but_no_date_or_order() {
    let (one, two) = (Ca::root("one"), Ca::root("two"));
    let digest = |cas: &[&Ca], lists: String| load(cas, lists).unwrap().digest();
    let usual = digest(&[&one, &two], one.pem(&[1, 2]));
    let reissued = one.list(&[2, 1], 2040).pem().unwrap();
    assert_eq!(digest(&[&two, &one], reissued + &two.pem(&[])), usual);
    assert_ne!(digest(&[&one], one.pem(&[1, 2])), usual);
    assert_ne!(digest(&[&one, &two], one.pem(&[1])), usual);
    assert_ne!(digest(&[&one, &two], two.pem(&[1, 2])), usual);
}

#[test]
fn a_revoked_ca_is_no_longer_trusted() {
    let root = Ca::root("root");
    let middle = root.intermediate("middle", 7);
    let (lower, successor) = (
        middle.intermediate("lower", 1),
        root.intermediate("middle", 8),
    );
    let loaded = load(&[&lower, &root, &middle], root.pem(&[7]) + &middle.pem(&[])).unwrap();
    assert_eq!(loaded.roots().roots, trusting(&[&root]).roots().roots);
    // These clients may be connected, and have presented only their own certificates.
    for (ca, expected) in [
        (&root, false),
        (&middle, true),
        (&lower, true),
        (&successor, false),
    ] {
        assert_eq!(loaded.is_revoked(&ca.id(99)), expected);
    }
    let without_root = load(&[&middle, &successor], root.pem(&[7])).unwrap();
    assert_eq!(
        without_root.roots().roots,
        trusting(&[&successor]).roots().roots
    );
}

#[test]
fn outdated_lists_and_unknown_issuers_apply_with_a_warning() {
    let root = Ca::root("root");
    let middle = root.intermediate("middle", 7);
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(YEAR_2030_S - 1);
    let old = root.list(&[1], 2021).pem().unwrap();
    for (lists, id, warning) in [
        (old.clone(), root.id(1), "is outdated"),
        (middle.pem(&[1]), middle.id(1), "belongs to no CA"),
    ] {
        let loaded = load(&[&root], lists).unwrap();
        let warnings = loaded.warnings(now);
        assert!(
            matches!(&warnings[..], [it] if it.contains(warning)),
            "{warnings:?}"
        );
        assert!(loaded.is_revoked(&id));
    }
    let renewed = load(&[&root], root.pem(&[1]) + &old).unwrap();
    assert_eq!(renewed.warnings(now), [""; 0]);
    assert_eq!(renewed.next_update_s(), Some(YEAR_2030_S));
}

#[test]
fn a_list_is_missing_only_where_its_ca_is_trusted() {
    let (one, two) = (Ca::root("one"), Ca::root("two"));
    let full = load(&[&one, &two], one.pem(&[1, 2])).unwrap();
    for (other, expected) in [
        (trusting(&[&one]), 1),
        (load(&[&one], one.pem(&[1])).unwrap(), 1),
        (load(&[&one], one.pem(&[2, 1])).unwrap(), 0),
        (trusting(&[&two]), 0),
    ] {
        assert_eq!(full.lists_missing_in(&other).count(), expected);
    }
}
