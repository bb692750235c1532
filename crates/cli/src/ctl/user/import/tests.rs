#![expect(clippy::unwrap_used, reason = "tests")]

use magpie_access::HashMemory;

use super::secret::{Algorithm, SaltPosition};
use super::*;

/// A hash of the password `secret`.
const BCRYPT: &str = "$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW";
/// Hashes of `secret` with the salt `s4lt`.
const SHA256_PREFIX: &str = "56fb59a0918a8e898cc46532428936acd1717e608c197eef668b7c6ef2f3c655";
const SHA512_SUFFIX: &str = "63df17a437e2ca9886745c8a813d88ab15131b5f6b4af0ae5855ebf358df166933cb337e9eb6b1c3cedf236af30d573b5c77f22e2ac735cbaf9785b2ec30a215";
const PBKDF2_SHA256: &str = "bdda35fb58a11465744842922055b99d5d1df2461797a6b99b2f3515fa4556ce";
/// The hash of `secret` without a salt.
const SHA256: &str = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";

const fn hashing(algorithm: Option<Algorithm>, salt_position: Option<SaltPosition>) -> Hashing {
    Hashing {
        hash_algorithm: algorithm,
        salt_position,
        iterations: None,
    }
}

/// Each entry as `NAME=PASSWORD`, with `*` for a superuser and `hash of` for a hash; or the reason why it is left out.
fn outcome(text: &str, hashing: &Hashing) -> Vec<String> {
    let mut entries = read(text, hashing).unwrap().0;
    check_names(&mut entries, &HashSet::from(["old".to_owned()]));
    let show = |entry: &Entry| {
        let name = format!("{}{}", entry.name, if entry.superuser { "*" } else { "" });
        match &entry.secret {
            Ok(Secret::Password(password)) => format!("{name}={password}"),
            Ok(Secret::Hash(hash)) => match hash.verify(b"secret", &mut HashMemory::default()) {
                true => format!("{name}=hash of secret"),
                false => format!("{name}=hash of another"),
            },
            Err(why) => format!("{name}: {why}"),
        }
    };
    entries.iter().map(show).collect()
}

#[track_caller]
fn check(text: &str, hashing: &Hashing, expected: &[&str]) {
    let found = outcome(text, hashing);
    let matches = |(found, expected): (&String, &&str)| match expected.contains(": ") {
        true => found.starts_with(expected),
        false => found == expected,
    };
    let is_equal = found.len() == expected.len() && found.iter().zip(expected).all(matches);
    assert!(is_equal, "{text}\n{found:#?}");
}

/// The text may contain the password `hunter2`, which must not be quoted.
#[track_caller]
fn check_refused(text: &str, hashing: &Hashing, expected: &str) {
    let error = format!("{:#}", read(text, hashing).err().expect(text));
    assert!(error.contains(expected), "{text}\n{error}");
    assert!(!error.contains("hunter"), "{error}");
}

#[test]
fn mosquitto_password_files_are_read() {
    let none = &Hashing::default();
    let hashed = format!(
        "Exported:today\n  # ours\njane doe:{BCRYPT}\n\n  ben: {BCRYPT}\neve:$argon2id$v=19$x\njoe hunter2\n"
    );
    let expected = [
        ": it is not NAME:HASH",
        "jane doe=hash of secret",
        "ben=hash of secret",
        "eve: its hash is damaged",
        ": it is not NAME:HASH",
    ];
    check(&hashed, none, &expected);
    let clear = "# ours\nann@site:a b, c\n  ben:$ecret\n";
    check(clear, none, &["ann@site=a b, c", "ben=$ecret"]);
}

#[test]
fn other_formats_with_colons_are_refused() {
    let yaml_with_hash = format!("- name: ann\n  password: {BCRYPT}\n");
    for text in [
        "users:\n  - user_id: ann\n    password: hunter2\n",
        "ann: hunter2\n",
        &yaml_with_hash,
        "Exported: today\nLogin,Kennwort\nann,hunter2\n",
        "Exported at 12:30\nann:hunter2\n",
        "/* ours */\n[{\"user_id\":\"ann\",\"password\":\"hunter2\"}]",
        "ann,hunter:2\n",
        "username:password\nann:hunter2\n",
        "root:x:0:0:root:/root:/bin/sh\n",
        "<user name=\"ann\" password=\"hunter:2\"/>\n",
    ] {
        check_refused(text, &Hashing::default(), "not a known format");
        check_refused(text, &Hashing::default(), "line 1 is not");
    }
}

#[test]
fn emqx_users_are_read_from_json_and_csv() {
    let ann = format!(r#"{{"user_id": "ann", "password_hash": "{BCRYPT}", "is_superuser": true}}"#);
    let ben = r#"{"user_id": "ben", "password": "x", "is_superuser": false, "namespace": null}"#;
    for text in [
        format!("[{ann}, {ben}]"),
        format!("// exported: today\n[\n{ann},\n{ben}\n]"),
        format!("{ann}\n{ben}\n"),
        format!(r#"{{"data": [{ann}, {ben}], "meta": {{"page": 1}}}}"#),
        format!(
            "Exported: today\nid;user_id;password_hash;is_superuser;password;created\n1;ann;{BCRYPT};TRUE;;x\n2;ben;;0;x;x\n"
        ),
    ] {
        check(
            &text,
            &Hashing::default(),
            &["ann*=hash of secret", "ben=x"],
        );
    }
}

#[test]
fn an_unknown_column_or_a_list_without_passwords_is_refused() {
    let none = &Hashing::default();
    let tenants = "user_id,password,namespace\nann,hunter2,\nann,hunter3,b\n";
    check_refused(tenants, none, "line 3: the column `namespace`");
    let disabled = r#"[{"username": "ann", "password": "hunter2", "enabled": false}]"#;
    check_refused(disabled, none, "entry 1: the column `enabled`");
    let api = r#"{"data": [{"user_id": "ann", "is_superuser": false}]}"#;
    check_refused(api, none, "REST API does not return them");
}

#[test]
fn a_hash_never_becomes_a_password() {
    let none = &Hashing::default();
    let salted = format!("username,password,salt\nann,{SHA256_PREFIX},s4lt\n");
    let unsalted = format!("username,password\nann,{SHA256}\n");
    let md5 = format!("ann:{}\n", &SHA256[..32]);
    for text in [&salted, &unsalted, &md5] {
        check_refused(text, none, "seems to hold hashes");
    }
    let sha256 = &hashing(Some(Algorithm::Sha256), Some(SaltPosition::Prefix));
    check(&salted, sha256, &["ann=hash of secret"]);
    check(&unsalted, sha256, &["ann=hash of secret"]);
    let crypt = format!("username,password\nann,{BCRYPT}\nben,$apr1$c2FsdA$aGFzaA\n");
    check(&crypt, none, &["ann=hash of secret", "ben: its hash is"]);
    // Random device keys look like hashes.
    let plain = &hashing(Some(Algorithm::Plain), None);
    check(&unsalted, plain, &[&format!("ann={SHA256}")]);
}

#[test]
fn hexadecimal_hashes_follow_the_options() {
    use {Algorithm::*, SaltPosition::*};
    let file = |hash: &str| format!("user_id,password_hash,salt\nann,{hash},s4lt\n");
    check_refused(&file(PBKDF2_SHA256), &Hashing::default(), "pbkdf2-sha256");
    let pbkdf2 = Hashing {
        iterations: Some(50),
        ..hashing(Some(Pbkdf2Sha256), None)
    };
    for (hash, hashing, is_assumed) in [
        (PBKDF2_SHA256, pbkdf2, false),
        (SHA256_PREFIX, hashing(None, Some(Prefix)), true),
        (SHA512_SUFFIX, hashing(Some(Sha512), Some(Suffix)), false),
        (SHA256, hashing(Some(Sha256), Some(Disable)), false),
    ] {
        check(&file(hash), &hashing, &["ann=hash of secret"]);
        let entries = read(&file(hash), &hashing).unwrap().0;
        assert_eq!(hashing.assumption(&entries).is_some(), is_assumed);
    }
    let plain = &hashing(Some(Plain), Some(Suffix));
    check(&file("secrets4lt"), plain, &["ann=secret"]);
    let sha512 = &hashing(Some(Sha512), Some(Prefix));
    check(&file(SHA256_PREFIX), sha512, &["ann: its hash is"]);
    assert!(hashing(Some(Pbkdf2Sha256), None).check().is_err());
}

#[test]
fn what_a_node_would_refuse_is_left_out_beforehand() {
    let long = "x".repeat(1025);
    let costly = BCRYPT.replace("$04$", "$20$");
    let text = format!(
        "user_id,password\nann,{long}\n{long},x\n,x\nben,{costly}\nold,x\neve,1\neve,2\n#joe,x\n"
    );
    let expected = [
        "ann: a password has at most",
        &format!("{long}: a name must have at most"),
        ": a name must have at least",
        "ben: the hash is too costly",
        "old: this user already exists",
        "eve=1",
        "eve: line 7 has the same name",
        ": it is a comment",
    ];
    check(&text, &Hashing::default(), &expected);
}

#[test]
fn a_password_in_the_wrong_column_is_not_printed() {
    let text = "user_id,password,is_superuser\nann;hunter2;false\nhunter2\nhunter2,false\nben,a,hunter2\n\"eve,hunter2\njoe\",x\n";
    let entries = read(text, &Hashing::default()).unwrap().0;
    assert_eq!((entries.len(), count_importable(&entries)), (5, 0));
    let printed = report(&entries, None) + &json_report(&entries, None).to_string();
    assert!(!printed.contains("hunter"), "{printed}");
}
