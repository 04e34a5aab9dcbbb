//! Measures Skiff's store. The leader runs in the same process as the clients, and the other
//! members run in child processes.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, ensure};
use skiff_store::{Draft, Key, KeyRange, Store, Txn, Write};
use tokio::process::{Child, Command};

use crate::load::{self, Client, Measured, PREFIX, Row, Watch};
use crate::member::{self, MemberTls};

#[derive(Clone)]
struct SkiffStoreClient(Store);

impl Client for SkiffStoreClient {
    type Watch = skiff_store::Watch;

    async fn write(&mut self, key: String, value: Vec<u8>) -> anyhow::Result<()> {
        let draft = Draft { bytes: value.into(), revision_at: None, encrypted: false };
        self.0.commit(Txn::default().write(Write::Put(Key::from(key), draft))).await?;
        Ok(())
    }

    async fn read(&mut self, key: String) -> anyhow::Result<()> {
        let value = self.0.snapshot_latest().await?.get(&key);
        ensure!(value.is_some(), "the key {key} does not exist in Skiff's store");
        Ok(())
    }

    async fn watch(&mut self) -> anyhow::Result<Self::Watch> {
        Ok(self.0.watch(KeyRange::prefix(PREFIX), self.0.revision())?)
    }
}

impl Watch for skiff_store::Watch {
    async fn next(&mut self) -> anyhow::Result<u64> {
        Ok(Self::next(self).await?.len() as u64)
    }
}

/// Starts a Raft group whose leader runs in the current process, and measures the workload that
/// `row` describes.
pub(crate) async fn measure_in_this_process(dir: &Path, row: Row) -> anyhow::Result<Measured> {
    let tls = MemberTls::create(dir)?;
    let store = member::bootstrap_group(dir, &tls).await?;
    let mut pids = vec![std::process::id()];
    // The processes of the other members are killed when this vector is dropped.
    let mut followers: Vec<Child> = Vec::new();
    for number in 2..=row.members {
        let joining = member::Joining::add_as_learner(&store).await?;
        let follower = Command::new(std::env::current_exe()?)
            .args(["member", "--joining", &serde_json::to_string(&joining)?])
            .args(["--number", &number.to_string(), "--dir"])
            .arg(dir)
            .kill_on_drop(true)
            .spawn()?;
        pids.push(
            follower
                .id()
                .context("the process of a store member exited immediately after its start")?,
        );
        followers.push(follower);
        joining.wait_until_voter(&store).await?;
    }
    let clients = (0..row.clients).map(|_| SkiffStoreClient(store.clone())).collect();
    let measured = load::measure_workload(clients, row, &pids).await?;
    store.close().await?;
    Ok(measured)
}

/// Measures Skiff's store in a child process, so that the result does not include the memory of the
/// benchmark's main process.
pub(crate) async fn measure_in_child_process(dir: &Path, row: Row) -> anyhow::Result<Measured> {
    let output = Command::new(std::env::current_exe()?)
        .args(["skiff", "--row", &serde_json::to_string(&row)?, "--dir"])
        .arg(dir)
        .stderr(Stdio::inherit())
        .output()
        .await?;
    ensure!(
        output.status.success(),
        "the child process that measures Skiff's store failed: {}",
        output.status
    );
    serde_json::from_slice(&output.stdout)
        .context("the child process that measures Skiff's store did not print a valid result")
}
