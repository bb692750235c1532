//! The confirmation of membership changes.

use magpie_cluster::MembershipOutcome;
use magpie_codec::{QoS, Text};
use magpie_state::{MembershipChange, MembershipOptions, VisibleHistory};

use crate::node::{PATIENCE, STUCK_USER, nodes_with, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stuck_connection_delays_only_the_changes_of_its_own_user() {
    let nodes = nodes_with(1, |config| config.partitions = 1).await;
    let memberships = &nodes[0].cluster.memberships;
    let join = async |user| {
        let change = MembershipChange {
            user: Text::from_static(user),
            filter: "chat/1".try_into().unwrap(),
            options: Some(MembershipOptions {
                qos: QoS::AtLeastOnce,
                may_publish: true,
                history: VisibleHistory::All,
                receipts: false,
            }),
        };
        memberships.change(&[change.into()], PATIENCE).await
    };
    let other = async {
        let stuck = Text::from_static(STUCK_USER);
        let is_committed = async || {
            !memberships
                .of_user(&stuck, "", 1)
                .await
                .unwrap()
                .1
                .is_empty()
        };
        until("the first join is committed", is_committed).await;
        join("other").await
    };
    tokio::select! {
        biased;
        outcome = join(STUCK_USER) => panic!("the unconfirmed join has ended: {outcome:?}"),
        outcome = other => assert_eq!(outcome.unwrap(), [MembershipOutcome::Changed]),
    }
}
