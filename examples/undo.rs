//! Imports users from JSON, deletes them by mistake, and gets them back from the log.
//!
//! See `docs/recovery.md` for the procedure on a real cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sixbells::{
    At, Node,
    offline::{self, BackupState},
};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Users {
    names: BTreeMap<u64, String>,
}

#[sixbells::state_machine]
impl Users {
    /// Keeps an existing name, so that resending old rows cannot overwrite a later write.
    pub fn add(&mut self, id: u64, name: String) {
        self.names.entry(id).or_insert(name);
    }

    /// Returns the command's position, which an operator would look up with `sixbells log`.
    pub fn clear(&mut self, at: &At) -> u64 {
        self.names.clear();
        at.order()
    }

    pub fn all(&self) -> Vec<String> {
        self.names.values().cloned().collect()
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let [data, copy, imported, rewound] =
        ["data", "copy", "imported.backup", "rewound.backup"].map(|name| dir.path().join(name));
    let builder = Node::<Users>::builder(1).peers([(1, "127.0.0.1:0")]).data_dir(&data);

    // Import: save the existing data as a backup, and restore it.
    let names = serde_json::from_str(r#"{"1": "Ada", "2": "Ben"}"#)?;
    offline::save(BackupState::new(Users { names }), &imported)?;
    let node = builder.clone().restore(imported).start().await?;

    let users = UsersHandle::from(node.handle());
    users.add(3, "Cy".into()).await?;
    let mistake = users.clear().await?;
    users.add(4, "Di".into()).await?;
    println!("after the mistake: {:?}", users.all().await?);

    // Copy the data directory. The manual shows how to do that while the node is running.
    node.shutdown().await;
    let copied = std::process::Command::new("cp").arg("-R").args([&data, &copy]).status()?;
    anyhow::ensure!(copied.success(), "cannot copy the data directory");
    let node = builder.start().await?;

    // Undo: rebuild the state before the mistake, and send its rows to the live cluster.
    if let Some(reason) = offline::rewind::<Users>(copy, mistake, None, &rewound)?.unverified {
        println!("the rewind is unverified, because {reason}");
    }
    let users = UsersHandle::from(node.handle());
    for (id, name) in offline::load::<Users>(rewound)?.state.names {
        users.add(id, name).await?;
    }
    println!("after the undo:    {:?}", users.all().await?);

    node.shutdown().await;
    Ok(())
}
