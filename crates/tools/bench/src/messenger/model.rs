//! Who is in which chat. Everything follows from a user's number, so a million users take no memory here.

pub(super) const GROUP_SIZE: u32 = 20;
/// A user has a one-to-one chat with this many users on either side.
const NEIGHBORS: u32 = 20;
const GROUPS: u32 = 10;
pub(super) const CHATS_PER_USER: u32 = 2 * NEIGHBORS + GROUPS;
/// With fewer users, two chats of a user would be the same.
pub(super) const USERS_MIN: u32 = 60;
/// Every fourth contact is online, whatever the number of users. So a message has the same fan-out in clusters of every size.
const ONLINE_STEP_MAX: u32 = 4;

/// Users in a ring, each with chats among its neighbors.
pub(super) struct Model {
    pub(super) prefix: String,
    pub(super) users: u32,
    pub(super) online: u32,
    online_step: u32,
}

pub(super) struct Chat {
    pub(super) topic: String,
    pub(super) members: Vec<u32>,
}

impl Model {
    pub(super) fn new(prefix: &str, users: u32, online: u32) -> Self {
        Self {
            prefix: prefix.to_owned(),
            users,
            online,
            online_step: (users / online).min(ONLINE_STEP_MAX),
        }
    }

    pub(super) fn name(user: u32) -> String {
        format!("bench-{user}")
    }

    /// The user of a device.
    pub(super) const fn user_of(&self, device: u32) -> u32 {
        device * self.online_step
    }

    pub(super) const fn is_online(&self, user: u32) -> bool {
        user.is_multiple_of(self.online_step) && user / self.online_step < self.online
    }

    /// A user's chat with a number below [`CHATS_PER_USER`].
    pub(super) fn chat(&self, user: u32, number: u32) -> Chat {
        if number >= 2 * NEIGHBORS {
            return self.group(user, number - 2 * NEIGHBORS);
        }
        let peer = match number.checked_sub(NEIGHBORS) {
            Some(behind) => self.before(user, behind + 1),
            None => self.before(user, self.users - number - 1),
        };
        Chat {
            topic: format!("{}/d/{}-{}", self.prefix, user.min(peer), user.max(peer)),
            members: vec![user, peer],
        }
    }

    /// Each `number` cuts the ring into groups at other places.
    pub(super) fn group(&self, user: u32, number: u32) -> Chat {
        let shift = number % GROUPS * (GROUP_SIZE / GROUPS);
        let first = self.before(user, (user % GROUP_SIZE + GROUP_SIZE - shift) % GROUP_SIZE);
        Chat {
            topic: format!("{}/g/{first}", self.prefix),
            members: (0..GROUP_SIZE)
                .map(|at| self.before(first, self.users - at))
                .collect(),
        }
    }

    /// The user names and groups of up to `count` single joins. No user is a member of its group otherwise.
    pub(super) fn joins(&self, count: u32) -> impl Iterator<Item = (String, String)> {
        (0..count.min(self.users)).map(|user| {
            let opposite = self.before(user, self.users / 2);
            (Self::name(user), self.group(opposite, 0).topic)
        })
    }

    /// The user name and the topic of the probe.
    pub(super) fn probe(&self) -> (String, String) {
        ("bench-probe".to_owned(), format!("{}/probe", self.prefix))
    }

    fn before(&self, user: u32, steps: u32) -> u32 {
        let users = u64::from(self.users);
        ((u64::from(user) + users - u64::from(steps)) % users) as u32
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    #[test]
    fn the_members_of_each_chat_are_the_users_that_have_it() {
        for users in [USERS_MIN, 200] {
            let model = Model::new("c", users, 10);
            let mut chats = BTreeMap::<String, (BTreeSet<u32>, BTreeSet<u32>)>::new();
            for (user, number) in
                (0..users).flat_map(|user| (0..CHATS_PER_USER).map(move |it| (user, it)))
            {
                let Chat { topic, members } = model.chat(user, number);
                let (having, named) = chats.entry(topic).or_default();
                assert!(having.insert(user));
                named.extend(members);
            }
            assert!(chats.values().all(|(having, named)| having == named));
            assert!(
                (0..)
                    .zip(model.joins(users))
                    .all(|(user, (_, group))| !chats[&group].0.contains(&user))
            );
        }
    }
}
