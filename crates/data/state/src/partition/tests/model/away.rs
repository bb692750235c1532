//! Changes to the subscriptions of offline sessions.

use super::*;

/// A node that holds no connection.
const OTHER: NodeIncarnation = stream(9, 1);

impl Pair {
    pub(super) fn subscribe_offline(
        &mut self,
        client: &'static str,
        (filter, partitions): (&'static str, &[PartitionId]),
        ended: &'static str,
        since: Position,
        is_stale: bool,
    ) {
        let since = self.begins(client, partitions, since);
        let places: Vec<_> = since.iter().map(|(of, at)| (*of, *at)).collect();
        let known = self.model.sessions.get_mut(client);
        let mut session = known.as_ref().map_or(Epoch(1), |known| known.incarnation);
        session.0 -= u64::from(is_stale);
        let record = Record::SubscribeOffline {
            client: super::client(client),
            session,
            subscriptions: vec![subscription(filter, QoS::AtLeastOnce, &places)],
            ended: vec![super::filter(ended)],
        };
        let outcome = self.real.send(OTHER, &[record]);
        match known.filter(|known| known.attached.is_none() && !is_stale) {
            Some(known) => {
                assert!(outcome.is_empty());
                known.subscribe(filter, QoS::AtLeastOnce, since);
                known.subscriptions.remove(ended);
            }
            None => assert_eq!(outcome.refused, [0]),
        }
    }
}
