//! A device's copy of a chat, without I/O. It follows "Keeping a copy" in `docs/reference/chat-clients.md`, and nothing else.

use std::collections::BTreeMap;

use serde_json::Value;

/// The messages of one unbroken range, which reaches up to the cursor.
#[derive(Default)]
pub(super) struct Range {
    /// It has all messages above this id.
    pub(super) above: String,
    pub(super) cursor: String,
    /// By id, in the form of a page.
    pub(super) messages: BTreeMap<String, Value>,
}

/// All that a device stores.
#[derive(Default)]
pub(super) struct Cache {
    pub(super) was_reset: bool,
    /// Whether a write of a text has ever been left without an answer.
    pub(super) has_unknown_write: bool,
    pub(super) sync: Option<String>,
    pub(super) row: Option<Value>,
    pub(super) range: Option<Range>,
}

pub(super) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn property<'a>(message: &'a Value, name: &str) -> Option<&'a str> {
    let mut pairs = message["user_properties"].as_array()?.iter();
    pairs.find(|it| it[0] == name)?[1].as_str()
}

impl Cache {
    /// Takes a list. Returns whether the range must catch up.
    pub(super) fn take_list(&mut self, list: &Value) -> bool {
        self.was_reset |= list["reset"] == true;
        let names_all =
            list["reset"] == true || self.sync.is_none() || list["unchanged"].is_array();
        if list["reset"] == true || self.sync.is_none() {
            self.range = None;
        }
        let Some(row) = list["chats"].get(0) else {
            if names_all && list["unchanged"].get(0).is_none() {
                (self.row, self.range) = (None, None);
            }
            return false;
        };
        let before = self.row.replace(row.clone());
        if before.is_none_or(|it| it["joined"] != row["joined"] || it["scope"] != row["scope"])
            || row["gap"] == true
        {
            self.range = None;
        }
        self.range
            .as_ref()
            .is_some_and(|it| text(&row["latest"]) > it.cursor)
    }

    /// Begins the range with the newest message of a row that has just arrived.
    pub(super) fn begin_at_row(&mut self) {
        let Some(row) = self.row.as_ref().filter(|it| it["upto"].is_string()) else {
            return;
        };
        let newest = Some(&row["newest"]).filter(|it| it.is_object());
        self.range = Some(Range {
            above: text(newest.map_or(&row["upto"], |it| &it["id"])),
            cursor: text(&row["upto"]),
            messages: newest
                .map(|it| (text(&it["id"]), it.clone()))
                .into_iter()
                .collect(),
        });
    }

    /// Begins the range with the newest page.
    pub(super) fn begin_at_page(&mut self, page: &Value) {
        let range = self.range.insert(Range {
            above: text(&page["next"]),
            cursor: text(&page["upto"]),
            messages: BTreeMap::new(),
        });
        range.add(page);
    }
}

impl Range {
    pub(super) fn add(&mut self, page: &Value) {
        let messages = page["messages"].as_array().into_iter().flatten();
        self.messages
            .extend(messages.map(|it| (text(&it["id"]), it.clone())));
    }

    pub(super) fn add_live(&mut self, message: Value) {
        let id = text(&message["id"]);
        if id > self.cursor {
            self.cursor.clone_from(&id);
            self.messages.insert(id, message);
        }
    }

    /// The messages that are shown in their first version. An erased edit still counts.
    pub(super) fn unedited(&self) -> impl Iterator<Item = &Value> {
        self.kept().filter(|message| {
            self.messages
                .values()
                .all(|it| property(it, "magpie-edits") != message["id"].as_str())
        })
    }

    /// The messages that no delete and no notice of an erasure removes.
    pub(super) fn kept(&self) -> impl Iterator<Item = &Value> {
        self.messages
            .values()
            .filter(|message| !self.messages.values().any(|it| removes(it, message)))
    }
}

fn removes(later: &Value, message: &Value) -> bool {
    let is_version_of =
        |id: &str| message["id"] == id || property(message, "magpie-edits") == Some(id);
    let is_earlier = || Some(text(&message["id"]).as_str()) < property(later, "magpie-erased-upto");
    match property(later, "magpie-erased").map(|it| it.split_once(':')) {
        None => property(later, "magpie-deletes").is_some_and(is_version_of),
        Some(Some(("message", id))) => is_version_of(id),
        Some(Some((_, digest))) => {
            let hash = aws_lc_rs::digest::digest(
                &aws_lc_rs::digest::SHA256,
                text(&message["sender"]).as_bytes(),
            );
            let own = String::from_iter(hash.as_ref()[..16].iter().map(|it| format!("{it:02x}")));
            own == digest && is_earlier()
        }
        Some(None) => is_earlier(),
    }
}
