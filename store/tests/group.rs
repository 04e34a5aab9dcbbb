//! Tests a group of three stores through their public API, over an in-memory network. Every store
//! must serve writes, reads and watches, and the group must survive the failure of one store.

use std::time::Duration;

use bytes::Bytes;
use skiff_store::{
    Compare, Draft, Key, KeyRange, MemoryNetwork, Revision, Store, StoreError, Txn, Write,
};
use skiff_test_needs::scaled;
use tokio::task::JoinSet;
use tokio::time::timeout;

fn put_txn(name: &str, text: &str) -> Txn {
    let bytes = Bytes::copy_from_slice(text.as_bytes());
    let draft = Draft { bytes, revision_at: None, encrypted: false };
    Txn::default().write(Write::Put(Key::from(name), draft))
}

/// Waits until one of the stores with the indexes in `among` becomes the leader, and returns that
/// store's index.
async fn wait_for_leader(stores: &[Store], among: &[usize]) -> usize {
    let mut waiting = JoinSet::new();
    for index in among.iter().copied() {
        let mut leadership = stores[index].leadership();
        waiting.spawn(async move {
            leadership.wait_for(|leadership| leadership.is_leader).await.unwrap();
            index
        });
    }
    let first = timeout(scaled(Duration::from_secs(10)), waiting.join_next()).await;
    first.expect("no leader was elected within the timeout").unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn all_members_write_read_and_watch_the_same() {
    let network = MemoryNetwork::default();
    let stores = Store::memory_group(3, &network).await.unwrap();
    wait_for_leader(&stores, &[0, 1, 2]).await;
    let mut watches: Vec<_> =
        (stores.iter()).map(|store| store.watch(KeyRange::all(), Revision(0)).unwrap()).collect();
    for round in 0..30u64 {
        let writer = &stores[round as usize % 3];
        let committed = writer.commit(put_txn("a", &round.to_string())).await.unwrap();
        assert_eq!(committed.revision, Revision(round + 1));
        assert_eq!(writer.revision(), committed.revision, "writers see their own writes");
        let reader = &stores[(round as usize + 1) % 3];
        let latest = reader.snapshot_latest().await.unwrap();
        assert_eq!(
            latest.revision(),
            committed.revision,
            "a read through another member must see the write too"
        );
    }
    let stale = put_txn("a", "x").when(Compare::Unchanged(Key::from("a"), Revision(1)));
    assert!(matches!(stores[2].commit(stale).await, Err(StoreError::Conflict { .. })));
    for watch in &mut watches {
        let mut seen = 0;
        while seen < 30 {
            for event in watch.next().await.unwrap() {
                seen += 1;
                assert_eq!(
                    event.revision,
                    Revision(seen),
                    "a watch must neither skip nor repeat a revision"
                );
            }
        }
    }
    for store in stores {
        store.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_go_on_after_the_leader_is_cut_off() {
    let network = MemoryNetwork::default();
    let stores = Store::memory_group(3, &network).await.unwrap();
    let first = wait_for_leader(&stores, &[0, 1, 2]).await;
    let others: Vec<usize> = (0..3).filter(|index| *index != first).collect();
    stores[others[0]].commit(put_txn("a", "1")).await.unwrap();
    network.cut(first as u64 + 1);
    stores[others[0]].commit(put_txn("a", "2")).await.unwrap();
    // The old leader soon notices that it is no longer the leader, and then fails all its requests.
    let mut leadership = stores[first].leadership();
    let stepped_down = leadership.wait_for(|leadership| leadership.leader.is_none());
    timeout(scaled(Duration::from_secs(10)), stepped_down).await.unwrap().unwrap();
    network.heal();
    let latest = timeout(scaled(Duration::from_secs(20)), async {
        loop {
            match stores[first].snapshot_latest().await {
                Ok(latest) => return latest,
                Err(error) => assert!(error.is_retryable(), "{error}"),
            }
        }
    });
    assert_eq!(&latest.await.unwrap().get("a").unwrap().value[..], b"2");
}
