//! The texts of the device's membership, which it and the backend write during all faults.

use serde_json::{Value, json};

use super::Visit;
use crate::plan::CHAT;
use crate::story::count;
use crate::workload::api::Request;
use crate::workload::changes::membership;
use crate::workload::token::user_name;

impl Visit<'_> {
    /// Changes one text. The list with `since` must then show it, unless the membership has ended.
    ///
    /// The backend also writes for a user who is no member, and omits all options. The checks of
    /// members and permissions notice if that adds the user or resets an option.
    pub(super) async fn write_text(&mut self, user: usize) -> anyhow::Result<()> {
        let unique = format!("{} {:x}", user_name(user), self.rng.u64(..));
        let text = json!((self.rng.u8(..4) > 0).then_some(unique));
        let joined = self.cache.row.as_ref().map(|it| it["joined"].clone());
        let was_certain = !std::mem::replace(&mut self.cache.has_unknown_write, true);
        let (field, answer) = if self.rng.bool() {
            let topic = format!("$chats/{CHAT}");
            ("private", self.ask(&topic, json!({"private": text})).await?)
        } else {
            let body = json!({"data": text, "if": "present"});
            let request = membership("PUT", user, 0).with(body);
            let Some(answer) = request.attempt(self.world).await else {
                return Ok(());
            };
            ("data", answer)
        };
        // A write with an unknown outcome may take effect after any later one.
        self.cache.has_unknown_write = !was_certain;
        self.catch_up().await?;
        let mut record = self.world.record.borrow_mut();
        let row = self.cache.row.as_ref();
        let Some(row) = row.filter(|it| Some(&it["joined"]) == joined.as_ref()) else {
            return Ok(());
        };
        if was_certain && answer["error"].is_null() && record.restores.is_empty() {
            count(format_args!("cache: a row has its new {field}"));
            if row[field] != text {
                let what = format_args!("{field} is {text}, but the copy has {row}");
                record.violate("a list with since has each written text", what);
            }
        }
        Ok(())
    }

    /// Compares `POST /unread` with the list over HTTP, if that stays the same around it.
    pub(super) async fn compare_unread(&self, user: usize) {
        let name = user_name(user);
        let list = Request::new("GET", format!("users/{name}/chats"));
        let request = Request::new("POST", "unread").with(json!({"users": [name]}));
        let before = badge_of(&list.insist(self.world).await);
        let found = request.insist(self.world).await["users"][&name].take();
        if before != badge_of(&list.insist(self.world).await) || before["more"] == true {
            return;
        }
        count("cache: a badge is compared with its list");
        if found != before {
            let what = format_args!("{name} has {found}, and not {before}");
            let mut record = self.world.record.borrow_mut();
            record.violate("a badge is the sum of its list", what);
        }
    }
}

fn badge_of(list: &Value) -> Value {
    let rows = || list["chats"].as_array().into_iter().flatten();
    let unmuted = rows().filter(|it| it["muted_until_ms"].is_null());
    let unread = Vec::from_iter(unmuted.filter_map(|it| it["unread"].as_u64()));
    let mut badge = json!({
        "unread": unread.iter().sum::<u64>(),
        "chats": unread.iter().filter(|it| **it > 0).count(),
        "mentions": rows().filter_map(|it| it["mentions"].as_u64()).sum::<u64>(),
    });
    if rows().any(|it| it["more"] == true || it["incomplete"] == true) {
        badge["more"] = true.into();
    }
    badge
}
