//! Several clusters whose jobs share a directory: a rehearsal, and an empty cluster in the place of a lost one.

use std::fs;

use magpie_tests::{Node, scratch_dir, sh};
use serde_json::Value;

use super::names;

const HOURLY: &str = "magpie ctl backup backups --incremental --keep 1";

fn ok(node: &Node, line: &str) -> String {
    let (code, text) = node.sh(line);
    assert_eq!(code, 0, "{line}: {text}");
    text
}

fn id_of(node: &Node) -> String {
    node.ctl("status")["cluster_id"]
        .as_str()
        .unwrap()
        .to_owned()
}

/// The number of backups in each chain, by the id of its cluster.
fn chains(node: &Node, cluster: &str) -> Vec<usize> {
    let list: Value =
        serde_json::from_str(&ok(node, "magpie backups list --json backups")).unwrap();
    let chains = list["chains"].as_array().unwrap().iter();
    let own = chains.filter(|it| it["cluster_id"] == cluster);
    own.map(|it| it["backups"].as_array().unwrap().len())
        .collect()
}

#[test]
fn a_rehearsal_harms_neither_the_backups_nor_the_restore_of_production() {
    let home = scratch_dir();
    let home = home.path();
    fs::create_dir(home.join("backups")).unwrap();
    let production = Node::at(home, "production", &[]).started();
    production.ctl("history set chat/# --for 1d");
    production.prints("pub -q 1 -t chat/a -m kept");
    ok(&production, HOURLY);
    ok(&production, "magpie restore backups --data-dir copy");
    let copy = Node::at(home, "copy", &[]).started();
    copy.ctl("erasure topic chat/a --yes");
    let (own, other) = (id_of(&production), id_of(&copy));
    for _ in 0..2 {
        ok(&production, HOURLY);
        let said = ok(&copy, HOURLY);
        assert!(
            said.contains(&format!("magpie backups remove backups --cluster {own}")),
            "{said}"
        );
    }
    assert_eq!(
        (chains(&copy, &own), chains(&copy, &other)),
        (vec![3], vec![2])
    );

    let (code, said) = sh(home, "magpie restore backups --data-dir restored");
    assert!(
        code == 1
            && [&own, &other, "--cluster"]
                .iter()
                .all(|it| said.contains(it)),
        "{said}"
    );
    let said = ok(
        &production,
        &format!("magpie restore backups --cluster {own} --data-dir restored"),
    );
    assert!(said.contains("are not applied"), "{said}");
    let restored = Node::at(home, "restored", &[]).started();
    assert_eq!(
        restored.ctl("history show chat/a")["messages"][0]["payload"],
        "kept"
    );

    let remove = format!("magpie backups remove backups --cluster {other}");
    assert_eq!((sh(home, &remove).0, chains(&copy, &other)), (1, vec![2]));
    ok(&copy, &format!("{remove} --yes"));
    assert_eq!(names(&home.join("backups")).len(), 6);
    assert!(!ok(&production, HOURLY).contains("warning"));
}

#[test]
fn an_empty_cluster_removes_no_backup_of_a_lost_one() {
    let home = scratch_dir();
    let home = home.path();
    let directory = home.join("backups");
    fs::create_dir(&directory).unwrap();
    let lost = Node::at(home, "lost", &[]).started();
    // Plain backups have no sidecars, and that of the encrypted one is lost.
    let recipient = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p";
    for flags in [
        "",
        "",
        &format!("--encrypt-to {recipient} && rm backups/*.json"),
    ] {
        ok(&lost, &format!("magpie ctl backup backups {flags}"));
    }
    let (before, own) = (names(&directory), id_of(&lost));
    drop(lost);

    let empty = Node::at(home, "empty", &[]).started();
    for _ in 0..2 {
        let said = ok(&empty, "magpie ctl backup backups --keep 1");
        assert!(said.contains(&own) && said.contains(&before[2]), "{said}");
    }
    let after = names(&directory);
    assert!(
        after.len() == 4 && before.iter().all(|it| after.contains(it)),
        "{after:?}"
    );
    ok(
        &empty,
        &format!("magpie backups remove backups {} --yes", before[2]),
    );
    let (code, said) = sh(home, "magpie restore backups --data-dir restored");
    assert!(code == 1 && said.contains(&own), "{said}");
}

#[test]
fn a_rollback_ends_the_chain_and_makes_the_operator_choose() {
    let home = scratch_dir();
    let home = home.path();
    fs::create_dir(home.join("backups")).unwrap();
    let start = || Node::at(home, "data", &[]).started();
    drop(start());
    assert_eq!(sh(home, "cp -a data snapshot").0, 0);
    let node = start();
    for _ in 0..20 {
        node.prints("pub -q 1 -t chat/a -m lost");
    }
    ok(&node, HOURLY);
    drop(node);
    assert_eq!(sh(home, "rm -r data && mv snapshot data").0, 0);
    let node = start();
    let said = ok(&node, HOURLY);
    assert!(
        said.contains("a full backup") && said.contains("rolled back"),
        "{said}"
    );
    ok(&node, HOURLY);
    assert_eq!(chains(&node, &id_of(&node)), [2, 1]);
    let (code, said) = sh(home, "magpie restore backups --data-dir restored");
    assert!(code == 1 && said.contains("Name the file"), "{said}");

    // The error names a backup that is ahead of the broken one, and a removal warns of what it cannot identify.
    let all = names(&home.join("backups"));
    let (old, base, incremental) = (&all[0], &all[2], &all[4]);
    let (code, said) = sh(
        home,
        &format!("rm backups/{base}* && magpie inspect backups/{incremental}"),
    );
    assert!(
        code == 1 && said.contains(&format!("restored is {old}")),
        "{said}"
    );
    let remove =
        format!("echo > backups/{incremental} && magpie backups remove backups {old} --yes");
    assert!(ok(&node, &remove).contains("can no longer be restored"));
}
