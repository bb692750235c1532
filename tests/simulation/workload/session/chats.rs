//! A device's part in chats.

use anyhow::bail;
use serde_json::Value;

use super::{ClientSession, Request};
use crate::plan::{Action, CHAT, Mark, Right};
use crate::record::{At, ChatNotice, ChatRow, ChatView, MemberPush, MessageId, position_of};
use crate::story::count;
use crate::workload::chats;

fn position(id: &Value) -> u64 {
    position_of(id.as_str().expect("an id"))
}

impl ClientSession {
    pub(super) fn mark_request(&mut self, mark: Mark) -> Option<String> {
        let user = self.world.plan.user(self.device)?;
        let (index, body) = chats::begin(&mut self.record(), user, Some(self.device), mark)?;
        self.mark = index;
        Some(body.to_string())
    }

    /// Takes an answer or a notice.
    pub(super) fn chat(&mut self, body: &Value) -> anyhow::Result<()> {
        let device = self.device;
        if let Some(event) = body["event"].as_str() {
            count(format_args!("chats: a notice of {event}"));
            let notice = (event == "read").then(|| ChatNotice {
                device,
                read: position(&body["read"]),
            });
            self.record().chat_notices.extend(notice);
            return Ok(());
        }
        let Some(Request { action, mut span }) = self.request.take() else {
            bail!(self.violate("it answered no request"));
        };
        span.end();
        match (action, body["code"].as_str()) {
            (_, Some("unavailable")) => {}
            (Action::Mark(_), code @ (None | Some("bad_request" | "not_authorized"))) => {
                chats::end(&mut self.record(), self.mark, body);
                if code == Some("not_authorized") {
                    self.refused(CHAT, Right::Subscribe, span);
                }
            }
            (Action::ListChats, None) if body["chats"][0]["incomplete"] == true => {
                count("chats: a row is incomplete");
                if self.record().restores.is_empty() {
                    self.record().violate("a chat list is complete", body);
                }
            }
            (Action::ListChats, None) => {
                let row = body["chats"].get(0).map(|it| self.row(it));
                let connection = self.connection;
                self.record().views.push(ChatView {
                    device,
                    connection,
                    span,
                    row,
                });
            }
            _ => bail!(self.violate(&format!("it answered {body}"))),
        }
        Ok(())
    }

    fn row(&self, row: &Value) -> ChatRow {
        let unread = row["unread"].as_u64().expect("a count") as usize;
        count(if unread > 0 {
            "chats: unread"
        } else {
            "chats: all read"
        });
        let mentions = row["mentions"].as_u64().expect("a count") as usize;
        if mentions > 0 {
            count("chats: an unread mention");
        }
        let identify = |field: &str| {
            self.record()
                .identify(row[field]["payload"].as_str()?.as_bytes())
        };
        if !row["newest_edit"].is_null() {
            count("chats: an edit of the newest message");
        }
        ChatRow {
            read: position(&row["read"]),
            is_muted: !row["muted_until_ms"].is_null(),
            unread,
            mentions,
            more: row["more"] == true,
            newest: identify("newest"),
            newest_edit: identify("newest_edit"),
            has_blank_edit: row["newest_edit"]["payload"] == "",
        }
    }

    pub(super) fn member_push(&self, event: &Value, newest: MessageId) {
        for name in event["users"].as_array().expect("users") {
            count("push: a user is named");
            let user = name
                .as_str()
                .and_then(|it| it.strip_prefix("user")?.parse().ok());
            self.record().member_pushes.push(MemberPush {
                user: user.expect("a user"),
                newest,
                position: position(&event["id"]),
                mention: name
                    .as_str()
                    .and_then(|it| event["mentions"].get(it))
                    .map(position),
                at: At::now(),
            });
        }
    }
}
