//! An operator's slips that must cost nothing.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::operator::await_redundancy;
use crate::record::Violation;
use crate::world::World;

/// The supervisor reports a violation if the original exits.
pub(super) async fn clone_node(world: &World, node: usize) -> Result<(), Violation> {
    let original = &world.machines[node];
    let spare = world.machines.iter().find(|it| !it.is_in_use.get());
    let Some(clone) = spare.filter(|_| original.is_in_use.get()) else {
        return Ok(());
    };
    await_redundancy(world).await;
    // No node runs during this loop, so the copy is a snapshot.
    for file in original.disk.files() {
        let target = clone.disk.root.join(&file);
        create_parent(&target);
        fs::copy(original.disk.root.join(file), target).expect("a readable file");
    }
    clone.is_clone.set(true);
    world
        .until("a clone is refused", || !clone.is_clone.get())
        .await?;
    clone.disk.wipe().expect("a removable directory");
    Ok(())
}

pub(super) async fn move_away(world: &World, directory: &str, time: Duration) {
    let mut moved = Vec::new();
    for disk in world.nodes().map(|it| &it.disk) {
        for file in disk.files().iter().filter(|it| it.starts_with(directory)) {
            let home = disk.root.join(file);
            let away = disk.root.with_extension("away").join(file);
            create_parent(&away);
            fs::rename(&home, &away).expect("a movable file");
            moved.push((away, home));
        }
    }
    tokio::time::sleep(time).await;
    for (away, home) in moved {
        fs::rename(away, home).expect("a movable file");
    }
}

fn create_parent(file: &Path) {
    fs::create_dir_all(file.parent().expect("a file's path")).expect("a writable directory");
}
