//! API keys: named credentials for the HTTP API, each with a scope.
//!
//! A key's secret is 256 random bits, so a fast hash protects it as well as a password hash would. Only that hash is stored.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use magpie_codec::{TopicFilter, TopicName};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::{Changed, Error, Key, Snapshot, Tables};

/// The most API keys in a cluster.
pub const API_KEYS_MAX: usize = 1000;
const NAME_BYTES_MAX: usize = 64;
const TOPICS_MAX: usize = 32;
const TOPIC_BYTES_MAX: usize = 256;
/// Distinguishes a key from the API token, and lets secret scanners find one.
const SECRET_PREFIX: &str = "magpie_";

/// An API key, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApiKey {
    /// Unique in the cluster.
    pub name: String,
    /// The [hash](Self::hash_of) of the secret.
    pub hash: String,
    /// The permissions of the key.
    pub scope: Scope,
    /// The topic filters that a key of the scope `publish` is limited to; empty means no limit.
    pub topics: Vec<String>,
    /// Unix time in milliseconds.
    pub created_ms: u64,
    /// Unix time in milliseconds from which the key is refused.
    pub expires_ms: Option<u64>,
}

/// The permissions of an API key. The routes of the API declare which scopes they accept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    /// Monitoring: no payloads and no changes.
    Read,
    /// Publishing.
    Publish,
    /// Publishing, reading history, and managing users' devices, subscriptions and memberships.
    Backend,
    /// Taking backups and dumps, and exporting the record of erasures.
    Backup,
    /// Everything.
    Admin,
}

impl ApiKey {
    /// Makes a secret from random bytes.
    pub fn secret_from(random: &[u8; 32]) -> String {
        format!("{SECRET_PREFIX}{}", URL_SAFE_NO_PAD.encode(random))
    }

    /// Whether a credential is meant as the secret of a key, valid or not.
    pub fn is_secret(credential: &[u8]) -> bool {
        credential.starts_with(SECRET_PREFIX.as_bytes())
    }

    /// Checks a secret that an operator has chosen. Its hash is fast, so it has to be long.
    ///
    /// # Errors
    /// The secret has another form. The error does not quote it.
    pub fn check_secret(secret: &str) -> Result<(), Error> {
        let random = secret.strip_prefix(SECRET_PREFIX).unwrap_or_default();
        if (32..=256).contains(&random.len()) && random.bytes().all(|it| it.is_ascii_graphic()) {
            return Ok(());
        }
        Err(Error::ApiKey(format!(
            "a key must be {SECRET_PREFIX} followed by 32 to 256 random ASCII characters, such as the output of `echo {SECRET_PREFIX}$(openssl rand -hex 32)`"
        )))
    }

    /// The SHA-256 of a secret, in Base64.
    pub fn hash_of(secret: &[u8]) -> String {
        URL_SAFE_NO_PAD.encode(Sha256::digest(secret))
    }

    /// Whether the key is refused at this Unix time.
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_ms.is_some_and(|end| end <= now_ms)
    }

    /// The remaining time if the key expires soon: within 14 days, and in the last quarter of its lifetime. A key with a lifetime of less than a day is
    /// meant to expire, and never counts.
    pub fn expires_soon_in_ms(&self, now_ms: u64) -> Option<u64> {
        const DAY_MS: u64 = 86_400_000;
        let end_ms = self.expires_ms?;
        let (life_ms, left_ms) = (
            end_ms.saturating_sub(self.created_ms),
            end_ms.saturating_sub(now_ms),
        );
        (life_ms >= DAY_MS && (1..=(life_ms / 4).min(14 * DAY_MS)).contains(&left_ms))
            .then_some(left_ms)
    }

    /// Whether the key's topic filters allow a topic. As in a subscription, a leading wildcard does not match a topic that begins with `$`.
    #[must_use]
    pub fn allows_topic(&self, topic: &TopicName) -> bool {
        let mut filters = self
            .topics
            .iter()
            .filter_map(|text| TopicFilter::try_from(text.as_str()).ok());
        self.topics.is_empty() || filters.any(|filter| filter.matches(topic))
    }

    /// The first invalid field, and what is wrong with it.
    pub fn problem(&self) -> Option<(&'static str, String)> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        // The first character rules out `..`, which is not a path segment, and names that look like flags.
        if !self.name.starts_with(|it: char| it.is_ascii_alphanumeric())
            || self.name.len() > NAME_BYTES_MAX
            || !self.name.bytes().all(is_plain)
        {
            let what = format!(
                "the name of a key must have 1 to {NAME_BYTES_MAX} ASCII letters, digits, dots, hyphens or underscores, and begin with a letter or digit"
            );
            return Some(("name", what));
        }
        self.topics_problem().map(|what| ("topics", what))
    }

    fn topics_problem(&self) -> Option<String> {
        if !self.topics.is_empty() && self.scope != Scope::Publish {
            return Some("only a key of the scope publish can be limited to topics".to_owned());
        }
        if self.topics.len() > TOPICS_MAX || self.topics.iter().any(|it| it.len() > TOPIC_BYTES_MAX)
        {
            return Some(format!(
                "a key can have at most {TOPICS_MAX} topic filters of {TOPIC_BYTES_MAX} bytes each"
            ));
        }
        let problem = |text: &String| match TopicFilter::try_from(text.as_str()) {
            Ok(filter) if filter.is_shared() => Some(format!(
                "{text:?} is a shared subscription: leave out $share/NAME/"
            )),
            Ok(_) => None,
            Err(error) => Some(format!("{text:?} is not a topic filter: {error}")),
        };
        self.topics.iter().find_map(problem)
    }
}

impl Scope {
    /// All scopes.
    pub const ALL: [Self; 5] = [
        Self::Read,
        Self::Publish,
        Self::Backend,
        Self::Backup,
        Self::Admin,
    ];

    /// Whether this scope may do everything that `other` may.
    pub fn includes(self, other: Self) -> bool {
        self == other
            || matches!(
                (self, other),
                (Self::Admin, _) | (Self::Backend, Self::Publish)
            )
    }

    /// The name in the API and on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Publish => "publish",
            Self::Backend => "backend",
            Self::Backup => "backup",
            Self::Admin => "admin",
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Scope {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut scopes = Self::ALL.into_iter();
        let found = scopes.find(|scope| scope.name().eq_ignore_ascii_case(text));
        found.ok_or("the scope must be read, publish, backend, backup or admin")
    }
}

impl Snapshot {
    /// The API keys by name, including expired ones that are not deleted yet.
    pub fn api_keys(&self) -> impl Iterator<Item = &Arc<ApiKey>> {
        self.api_keys.values()
    }
}

impl Tables {
    /// Adds a key. It also deletes the keys that had expired when this one was created, which frees their names and their slots under the limit.
    pub(crate) fn add_api_key(
        &mut self,
        key: ApiKey,
        touched: &mut Vec<Key>,
    ) -> Result<Changed, Error> {
        if let Some((_, what)) = key.problem() {
            return Err(Error::ApiKey(what));
        }
        let keys = &self.now.api_keys;
        let is_live = |known: &ApiKey| !known.is_expired(key.created_ms);
        match keys.get(&key.name) {
            // A retry after a lost response.
            Some(known) if **known == key => return Ok(Changed::Done),
            Some(known) if is_live(known) => return Err(Error::ApiKeyExists),
            _ if keys.values().filter(|known| is_live(known)).count() >= API_KEYS_MAX => {
                return Err(Error::Full(API_KEYS_MAX, "API keys"));
            }
            _ => {}
        }
        let keys = Arc::make_mut(&mut self.now.api_keys);
        let expired = keys.extract_if(.., |_, known| !is_live(known));
        touched.extend(expired.map(|(name, _)| Key::ApiKey(name)));
        touched.push(Key::ApiKey(key.name.clone()));
        keys.insert(key.name.clone(), Arc::new(key));
        Ok(Changed::Done)
    }

    /// Replaces a key in one step, so that no request finds it missing.
    pub(crate) fn set_api_key(
        &mut self,
        key: ApiKey,
        touched: &mut Vec<Key>,
    ) -> Result<Changed, Error> {
        if !self.now.api_keys.contains_key(&key.name) {
            return self.add_api_key(key, touched);
        }
        if let Some((_, what)) = key.problem() {
            return Err(Error::ApiKey(what));
        }
        touched.push(Key::ApiKey(key.name.clone()));
        Arc::make_mut(&mut self.now.api_keys).insert(key.name.clone(), Arc::new(key));
        Ok(Changed::Done)
    }

    pub(crate) fn remove_api_key(&mut self, name: String, touched: &mut Vec<Key>) -> Changed {
        if Arc::make_mut(&mut self.now.api_keys)
            .remove(&name)
            .is_none()
        {
            return Changed::Absent;
        }
        touched.push(Key::ApiKey(name));
        Changed::Done
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::Change;

    fn key(name: &str, created_ms: u64, expires_ms: Option<u64>) -> ApiKey {
        ApiKey {
            name: name.to_owned(),
            hash: ApiKey::hash_of(format!("{name}{created_ms}").as_bytes()),
            scope: Scope::Publish,
            topics: Vec::new(),
            created_ms,
            expires_ms,
        }
    }

    fn add(tables: &mut Tables, key: ApiKey) -> Result<Vec<Key>, Error> {
        let mut touched = Vec::new();
        tables.apply(Change::AddApiKey { key }, &mut touched)?;
        Ok(touched)
    }

    #[test]
    fn keys_are_bounded_and_expired_ones_are_deleted() {
        let tables = &mut Tables::default();
        add(tables, key("short", 0, Some(10))).unwrap();
        assert_eq!(add(tables, key("short", 0, Some(10))), Ok(Vec::new()));
        assert_eq!(add(tables, key("short", 9, None)), Err(Error::ApiKeyExists));
        for number in 1..API_KEYS_MAX {
            add(tables, key(&number.to_string(), 0, None)).unwrap();
        }
        let full = Err(Error::Full(API_KEYS_MAX, "API keys"));
        assert_eq!(add(tables, key("more", 9, None)), full);
        let short = Key::ApiKey("short".to_owned());
        assert!(add(tables, key("more", 10, None)).unwrap().contains(&short));
        assert_eq!(tables.value(&short), None);
        assert_eq!(add(tables, key("short", 10, None)), full);
    }

    #[test]
    fn the_stored_form_of_a_key_is_fixed() {
        let row = br#"{"name":"a","hash":"ungWv48Bz-pBQUDeXa4iI7ADYaOWF3qctBD_YfIAFa0","scope":"publish","topics":["a/#"],"created_ms":1,"expires_ms":2}"#;
        let mut tables = Tables::default();
        tables.load(Key::decode(b"ka").unwrap(), row).unwrap();
        let keys: Vec<Key> = tables.keys().collect();
        assert_eq!(keys.iter().map(Key::encode).collect::<Vec<_>>(), [b"ka"]);
        assert_eq!(tables.value(&keys[0]).unwrap(), row);
        assert_eq!(tables.now.api_keys["a"].hash, ApiKey::hash_of(b"abc"));
    }

    #[test]
    fn a_key_expires_soon_only_near_the_end_of_a_long_life() {
        const HOUR_MS: u64 = 3_600_000;
        for (life_h, now_h, left_h) in [
            (2160, 1823, None),
            (2160, 1824, Some(336)),
            (2160, 2160, None),
            (48, 35, None),
            (48, 36, Some(12)),
            (12, 11, None),
        ] {
            let key = ApiKey {
                created_ms: 0,
                ..key("a", 0, Some(life_h * HOUR_MS))
            };
            assert_eq!(
                key.expires_soon_in_ms(now_h * HOUR_MS),
                left_h.map(|it| it * HOUR_MS),
                "{life_h} {now_h}"
            );
        }
        assert_eq!(key("a", 0, None).expires_soon_in_ms(1), None);
    }

    #[test]
    fn invalid_names_and_topics_are_refused() {
        for name in ["", "..", "-a", "a b", "a/b", "ä", &"a".repeat(65)] {
            let problem = key(name, 0, None).problem();
            assert_eq!(problem.unwrap().0, "name", "{name}");
        }
        for (scope, topic, count) in [
            (Scope::Backend, "a", 1),
            (Scope::Publish, "", 1),
            (Scope::Publish, "a/#/b", 1),
            (Scope::Publish, "$share/g/a", 1),
            (Scope::Publish, &"a".repeat(257), 1),
            (Scope::Publish, "a", 33),
        ] {
            let key = ApiKey {
                scope,
                topics: vec![topic.to_owned(); count],
                ..key("a", 0, None)
            };
            assert_eq!(key.problem().unwrap().0, "topics", "{topic}");
            assert!(add(&mut Tables::default(), key).is_err());
        }
    }
}
