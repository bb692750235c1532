//! Suspends the subscriptions of offline sessions that an ACL rule denies by user name or client id. Runs on the leader of each partition.
//!
//! Other losses of permission are found only when the client connects, because its credentials may bring rules of their own, or make it a
//! superuser.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use magpie_access::{Effect, Policy, Subject, Who};
use magpie_codec::{QoS, Text};
use magpie_control::Access;
use magpie_partitions::Partitions;
use magpie_partitions::replica_task::Partition;
use magpie_state::partition::{PartitionState, StoredSession};
use magpie_state::{ClientId, PartitionId, Record, StoredSubscription};

use crate::queued::Queued;

/// The interval between checks while the rules do not change. They find sessions that have gone offline or joined a group since.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Checks a partition during one term.
pub(crate) async fn lead(
    (partitions, access, queued): (Partitions, Access, Queued),
    partition: PartitionId,
    group: Partition,
) {
    let stream = partitions.stream(partition);
    let mut policies = access.policy();
    let mut has_named = (None, false);
    loop {
        let policy = Arc::clone(&policies.borrow_and_update());
        if has_named.0 != Some(policy.rules_revision()) {
            has_named = (
                Some(policy.rules_revision()),
                denied_names(&policy).next().is_some(),
            );
        }
        if has_named.1 {
            for (client, session, subscriptions) in suspensions(&group, &policy) {
                let incarnation = session.session;
                let loss = queued.loss_by_suspension(&client, session, &subscriptions);
                let mut records = Vec::from_iter(loss.await);
                records.push(Record::SubscribeOffline {
                    client,
                    session: incarnation,
                    subscriptions,
                    ended: Vec::new(),
                });
                // The record is refused if the client has connected meanwhile, which checks the ACL itself. The next round retries a failure.
                let _ = stream.commit(&records).await;
            }
        }
        let revision = policy.rules_revision();
        let changed = async {
            policies
                .wait_for(|it| it.rules_revision() != revision)
                .await
                .is_ok()
        };
        tokio::select! {
            is_open = changed => if !is_open { return },
            () = magpie_task::tick(LOOK_EVERY), if has_named.1 => {}
        }
    }
}

fn denied_names(policy: &Policy) -> impl Iterator<Item = &Who> {
    let denials = policy
        .tables()
        .rules()
        .values()
        .filter(|rule| rule.effect == Effect::Deny);
    let names = denials.map(|rule| &rule.who);
    names.filter(|who| matches!(who, Who::User(_) | Who::Client(_)))
}

/// The offline sessions that have denied subscriptions, each with those in their suspended form.
fn suspensions(
    group: &Partition,
    policy: &Policy,
) -> Vec<(ClientId, StoredSession, Vec<StoredSubscription>)> {
    let clients_of = |who: &Who| match who {
        Who::User(name) => group.with_state(|state| state.sessions().persistent_clients_of(name)),
        Who::Client(id) => Vec::from_iter(Text::try_from(&**id).map(ClientId)),
        Who::Everybody | Who::Anonymous | Who::UserPrefix(_) | Who::ClientPrefix(_) => Vec::new(),
    };
    let clients: BTreeSet<ClientId> = denied_names(policy).flat_map(clients_of).collect();
    let offline = clients.into_iter().filter_map(|client| {
        let is_offline = |state: &PartitionState| state.sessions().attachment(&client).is_none();
        let session = group
            .with_state(|state| is_offline(state).then(|| state.sessions().get(&client)))??;
        Some((client, session))
    });
    let denied = offline.filter_map(|(client, session)| {
        let subscriptions = suspended(policy, &client, &session);
        (!subscriptions.is_empty()).then_some((client, session, subscriptions))
    });
    denied.collect()
}

fn suspended(
    policy: &Policy,
    client: &ClientId,
    session: &StoredSession,
) -> Vec<StoredSubscription> {
    let user = session.owner.as_deref().and_then(|name| policy.user(name));
    let subject = Subject {
        is_superuser: user.is_some_and(|user| user.is_superuser),
        username: session.owner.clone(),
        ..Subject::anonymous(client.0.clone())
    };
    let mut subscriptions = session.subscriptions.clone();
    // Only a connection can leave a share group.
    subscriptions.retain(|it| {
        it.options.qos > QoS::AtMostOnce
            && !it.filter.is_shared()
            && policy.denies_by_name(&subject, it.filter.as_str())
    });
    subscriptions.iter_mut().for_each(|it| it.suspend());
    subscriptions
}
