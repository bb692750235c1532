//! Runs a node with the largest value that it accepts for each number, size and duration.

use std::collections::BTreeSet;

use magpie_tests::{Node, output, run};

/// In descending order. A setting gets the first one that `check-config` accepts.
const LARGEST: [&str; 7] = [
    "18446744073709551615s",
    "500000000000years",
    "290000000years",
    "1000years",
    "18446744073709551615",
    "4294967295",
    "65535",
];

/// The settings whose default is a number, a size or a duration. Without the timing of Raft, whose
/// largest values would delay the first election by minutes.
fn amounts() -> BTreeSet<String> {
    let timing = "pause_max heartbeat election_timeout quorum_lost_after down_after";
    let (_, printed, _) = run(&["check-config", "--print"]);
    let settings = printed.lines().filter_map(|line| line.split_once(" = "));
    let amounts = settings.filter(|(key, value)| {
        let is_amount = value
            .trim_start_matches('"')
            .starts_with(|it: char| it.is_ascii_digit());
        let is_timing = timing.split(' ').any(|it| key.ends_with(it));
        is_amount
            && !is_timing
            && !value.contains(':')
            && !["partitions", "node_name"].contains(key)
    });
    amounts.map(|(key, _)| key.to_owned()).collect()
}

#[test]
fn no_accepted_value_stops_a_node() {
    let mut node = Node::new(&[("cluster.delayed", "true"), ("cluster.events", "true")]);
    let mut left = amounts();
    for value in LARGEST {
        let tried = std::mem::take(&mut left);
        tried.iter().for_each(|key| node.set(key, value));
        while let (1, problems) = output(&mut node.configured("check-config")) {
            let is_refused = |key: &&String| {
                let variable = format!("MAGPIE_{}:", key.replace('.', "__").to_uppercase());
                let flag = format!("--{}:", key.replace('_', "-"));
                problems.contains(&variable) || problems.contains(&flag)
            };
            let refused = Vec::from_iter(tried.difference(&left).filter(is_refused).cloned());
            assert!(!refused.is_empty(), "{problems}");
            for key in refused {
                node.unset(&key);
                left.insert(key);
            }
        }
    }
    assert!(
        !left.contains("cluster.route_linger") && left.len() < 25,
        "{left:?}"
    );

    node.start();
    for line in [
        "ctl history set a/# --for 1d",
        "sub -t b -E",
        "sub -i kept -c -q 1 -t a/# -t $share/g/a/b -E",
        "pub -q 1 -r -t a/b -m now",
        "pub -q 1 -t $delayed/1/a/b -m later",
        "sub -i kept -c -q 1 -t a/# -C 1 -W 10000000000000000000",
        "ctl erasure status",
        "ctl alarms",
        "ctl backup file",
    ] {
        node.prints(line);
    }
    node.stop();
}
