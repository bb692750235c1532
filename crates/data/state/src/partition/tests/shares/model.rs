//! Random members and messages against a naive model.

use proptest::prelude::*;

use super::*;

/// A random operation on a group.
#[derive(Debug, Clone)]
enum Step {
    Publish,
    /// A client joins through a node, with a new connection each time.
    Join(usize, usize),
    /// The flag says whether the node reports the sent messages.
    Leave(usize, bool),
    Part(usize, bool),
    EndSession(usize),
    EndStream(usize),
    /// Assigns this many messages, some returned ones first, to the members from the given one on.
    Assign(usize, usize),
    /// A client finishes its nth message.
    Done(usize, usize),
    /// Writes a checkpoint. With the flag, the replica then restarts from it.
    Checkpoint(bool),
}

fn step() -> impl Strategy<Value = Step> {
    let client = 0..4_usize;
    prop_oneof![
        6 => Just(Step::Publish),
        4 => (client.clone(), 0..2_usize).prop_map(|(client, node)| Step::Join(client, node)),
        1 => (client.clone(), any::<bool>()).prop_map(|(client, tells)| Step::Leave(client, tells)),
        2 => (client.clone(), any::<bool>()).prop_map(|(client, tells)| Step::Part(client, tells)),
        1 => client.clone().prop_map(Step::EndSession),
        1 => (0..2_usize).prop_map(Step::EndStream),
        2 => any::<bool>().prop_map(Step::Checkpoint),
        6 => (1..8_usize, 0..4_usize).prop_map(|(count, from)| Step::Assign(count, from)),
        4 => (client, 0..4_usize).prop_map(|(client, nth)| Step::Done(client, nth)),
    ]
}

/// The naive model: the state of each message, and the connection of each client.
#[derive(Default)]
struct Model {
    replica: Replica,
    /// The incarnation of each node.
    streams: [u64; 2],
    numbers: u64,
    epochs: u64,
    clients: [Naive; 4],
    /// The messages published since the current group began.
    messages: BTreeMap<Position, Fate>,
}

#[derive(Debug, Default, Clone, Copy)]
struct Naive {
    session: u64,
    join_id: Option<JoinId>,
    at: Option<(usize, u64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Waits,
    /// The message is assigned to this client; the flag is set for QoS 2.
    Of(usize, bool),
    Returned,
    Over,
}

const CLIENTS: [&str; 4] = ["a", "b", "c", "d"];

impl Model {
    /// The last two clients have persistent sessions.
    fn is_persistent(client: usize) -> bool {
        client >= 2
    }

    fn stream(&self, node: usize) -> NodeIncarnation {
        let NodeIncarnation { node: id, .. } = NODES[node];
        stream(id.0, 1 + self.streams[node])
    }

    fn share_session(&self, client: usize) -> Option<ShareSession> {
        let session = self.clients[client].session;
        Self::is_persistent(client).then(|| self::session(CLIENTS[client], session, self.epochs))
    }

    /// With `tells`, the node reports the QoS 2 messages at odd indexes as unsent.
    fn take_messages(&mut self, client: usize, keeps: bool, tells: bool) {
        for (position, fate) in &mut self.messages {
            let is_unsent = tells && position.index() % 2 == 1;
            *fate = match *fate {
                Fate::Of(of, true) if of == client && is_unsent => Fate::Returned,
                Fate::Of(of, true) if of == client && !keeps => Fate::Over,
                Fate::Of(of, false) if of == client => Fate::Returned,
                other => other,
            };
        }
    }

    /// The messages that a node would report as sent.
    fn sent_of(&self, client: usize) -> Vec<(JoinId, Position)> {
        let Some(join_id) = self.clients[client].join_id else {
            return Vec::new();
        };
        let sent = self.messages.keys().filter(|it| it.index() % 2 == 0);
        sent.map(|position| (join_id, *position)).collect()
    }

    fn goes(&mut self, client: usize, tells: bool) {
        self.take_messages(client, false, tells);
        self.clients[client].join_id = None;
        self.clients[client].at = None;
        if self.clients.iter().all(|it| it.join_id.is_none()) {
            self.messages.clear();
        }
    }

    fn parts(&mut self, client: usize, tells: bool) {
        if Self::is_persistent(client) {
            self.take_messages(client, true, tells);
            self.clients[client].at = None;
        } else {
            self.goes(client, tells);
        }
    }

    fn run(&mut self, step: &Step) {
        match *step {
            Step::Publish => {
                let position = self.replica.publish();
                if self.clients.iter().any(|it| it.join_id.is_some()) {
                    self.messages.insert(position, Fate::Waits);
                }
            }
            Step::Join(client, node) => {
                if !Self::is_persistent(client) && self.clients[client].join_id.is_some() {
                    return;
                }
                self.numbers += 1;
                self.epochs += 1;
                if self.clients[client].join_id.is_none() {
                    self.clients[client].session = self.epochs;
                }
                let session = self.share_session(client);
                let stream = self.stream(node);
                self.replica
                    .send(stream, &[join(self.numbers, QoS::ExactlyOnce, session)]);
                self.take_messages(client, true, false);
                let known = &mut self.clients[client];
                known.at = Some((node, self.numbers));
                let place = JoinId(at(self.replica.index));
                known.join_id.get_or_insert(place);
            }
            Step::Leave(client, tells) => {
                let (Some((node, number)), session) =
                    (self.clients[client].at, self.share_session(client))
                else {
                    return;
                };
                let stream = self.stream(node);
                let sent = self.sent_of(client);
                let sent = tells.then_some(&sent[..]);
                self.replica.send(stream, &[leave(number, session, sent)]);
                self.goes(client, tells);
            }
            Step::Part(client, tells) => {
                let Some((node, number)) = self.clients[client].at else {
                    return;
                };
                let stream = self.stream(node);
                let sent = self.sent_of(client);
                let sent = tells.then_some(&sent[..]);
                self.replica.send(stream, &[part(number, sent)]);
                self.parts(client, tells);
            }
            Step::EndSession(client) => {
                if !Self::is_persistent(client) || self.clients[client].join_id.is_none() {
                    return;
                }
                let release = Record::Release {
                    client: super::client(CLIENTS[client]),
                    session: Epoch(self.clients[client].session),
                    packet_id: None,
                };
                self.replica.send(A2B, &[release]);
                self.goes(client, false);
            }
            Step::EndStream(node) => {
                let stream = self.stream(node);
                self.replica.apply(&PartitionCommand::EndStream { stream });
                self.streams[node] += 1;
                for client in 0..CLIENTS.len() {
                    if self.clients[client].at.is_some_and(|(at, _)| at == node) {
                        self.parts(client, false);
                    }
                }
            }
            Step::Assign(count, from) => self.assign(count, from),
            Step::Checkpoint(restarts) => {
                self.replica.write_checkpoint();
                if restarts {
                    self.replica.state = self.replica.reloaded();
                }
            }
            Step::Done(client, nth) => {
                let mine = self
                    .messages
                    .iter()
                    .filter(|(_, fate)| matches!(fate, Fate::Of(of, _) if *of == client));
                let Some((position, _)) = mine.clone().nth(nth) else {
                    return;
                };
                let position = *position;
                let join_id = self.clients[client].join_id.unwrap();
                self.replica.send(A2B, &[done(join_id, &[position])]);
                self.messages.insert(position, Fate::Over);
            }
        }
        self.check();
    }

    fn assign(&mut self, count: usize, from: usize) {
        let open = self
            .messages
            .iter()
            .filter(|(_, fate)| matches!(fate, Fate::Waits | Fate::Returned));
        let wanted: Vec<Position> = open.map(|(position, _)| *position).take(count).collect();
        let online: Vec<usize> = (0..CLIENTS.len())
            .filter(|it| self.clients[*it].at.is_some())
            .collect();
        if online.is_empty() || wanted.is_empty() {
            return;
        }
        let mut assignments = Vec::new();
        for (nth, position) in wanted.into_iter().enumerate() {
            let client = online[(from + nth) % online.len()];
            let is_twice = (from + nth).is_multiple_of(2);
            let qos = if is_twice {
                QoS::ExactlyOnce
            } else {
                QoS::AtLeastOnce
            };
            assignments.push((position, self.clients[client].join_id.unwrap(), qos));
            self.messages.insert(position, Fate::Of(client, is_twice));
        }
        self.replica.assign(&assignments);
    }

    fn check(&self) {
        let Some(group) = self.replica.state.share_groups().iter().next() else {
            assert!(self.messages.is_empty());
            return;
        };
        let of = |wanted: Fate| -> Vec<Position> {
            let found = self.messages.iter().filter(|(_, fate)| **fate == wanted);
            found.map(|(position, _)| *position).collect()
        };
        assert_eq!(
            group.returned().map(|it| it.0).collect::<Vec<_>>(),
            of(Fate::Returned)
        );
        assert!(
            of(Fate::Waits).iter().all(|it| *it > group.next()),
            "what waits is not passed over"
        );
        let handed = |fate: &Fate| !matches!(fate, Fate::Waits | Fate::Over);
        assert_eq!(
            group.open_count(),
            self.messages.values().filter(|it| handed(it)).count()
        );
        for (node, _) in NODES.iter().enumerate() {
            let stream = self.stream(node);
            let mut assigned = self.replica.assigned(stream);
            assigned.sort_unstable_by_key(|it| it.1);
            let expected = self
                .messages
                .iter()
                .filter_map(|(position, fate)| match fate {
                    Fate::Of(client, _) => {
                        let (at, number) = self.clients[*client].at?;
                        (at == node).then_some((number, *position))
                    }
                    _ => None,
                });
            assert_eq!(assigned, expected.collect::<Vec<_>>());
        }
        let members: Vec<ShareGroupId> = vec![group.id()];
        assert!(
            members
                .iter()
                .all(|id| self.replica.state.share_groups().get(*id).is_some())
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn every_message_is_assigned_to_one_member_or_queued(
        steps in prop::collection::vec(step(), 1..80),
        defers_checkpoints in any::<bool>(),
    ) {
        let mut model = Model { replica: Replica::configured(), ..Model::default() };
        model.replica.defers_checkpoints = defers_checkpoints;
        for step in &steps {
            model.run(step);
        }
        model.replica.write_checkpoint();
    }
}
