//! Runs the store on an external etcd cluster, instead of on Skiff's own Raft log.
//!
//! Users of the store see no difference. Revisions are etcd's revisions, and each transaction is
//! one etcd transaction. Reads, lists and watches are served from a *mirror*, which is a copy of
//! etcd's data in memory. The module [`mirror`] loads every key once, and then follows one watch
//! over all of etcd. So etcd serves only one watch, however many clients the store has.
//!
//! A write gets its response when the mirror has received the write. A linearizable read asks etcd
//! for its newest revision, and waits until the mirror has reached that revision. So clients read
//! their own writes, through any master.
//!
//! ```text
//! /skiff/KEY        a value: see `wire::encode_etcd_value`; Secrets are encrypted
//! /skiff.format     format version of the values, fingerprint of the encryption key
//! /skiff.leader     the leading master; the key is attached to a lease (see `lead`)
//! ```
//!
//! The watch includes the keys of etcd's other users, so it reports every revision. The mirror
//! therefore knows that it is up to date without sending progress requests, which etcd answers
//! incorrectly before 3.4.25 and 3.5.8. The design assumes a dedicated etcd cluster. A shared
//! cluster works too, but causes additional traffic.
//!
//! Read `config` first, and then `writer`, `mirror` and `lead`. The lower layers are `client`,
//! `format`, `grpc` and `proto`.
//!
//! Not supported: etcd's users and passwords (client certificates are used instead), and
//! transactions that exceed etcd's limits of 128 operations and 1.5 MB per request.

mod config;

mod lead;
mod mirror;
mod writer;

mod client;
mod format;
mod grpc;
mod proto;

use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::encryption::Cipher;
use crate::messages::request::Request;
use crate::types::StoreError;
use client::Client;
use config::tls_client_config;
pub use config::{EtcdConfig, EtcdTls};
use format::check_etcd_data_format;
use grpc::Channel;
use lead::{ElectionState, LeaderElectionCandidate};
use mirror::InMemoryEtcdMirror;
pub(crate) use writer::Writer;
use writer::timeout_error;

/// Connects to etcd and loads all keys. Then starts a task that watches etcd and serves `requests`,
/// until the store is closed or all its handles are dropped.
pub(crate) async fn open(
    config: &EtcdConfig,
    cipher: Arc<Cipher>,
    requests: mpsc::Receiver<Request>,
) -> Result<Writer, StoreError> {
    if config.endpoints.is_empty() {
        return Err(StoreError::Invalid("no etcd endpoint is configured".into()));
    }
    let tls = config.tls.as_ref().map(tls_client_config).transpose()?;
    let client = Client {
        channel: Arc::new(Channel::new(config.endpoints.clone(), tls)),
        prefix: config.prefix.as_str().into(),
    };
    client.channel.select_working_endpoint(|| client.newest_revision()).await?;
    let opening = async {
        check_etcd_data_format(&client, &cipher, config.reserves_empty_etcd).await?;
        InMemoryEtcdMirror::load(client.clone(), cipher.clone(), config).await
    };
    let mirror = timeout(config.request_timeout, opening)
        .await
        .map_err(|_| timeout_error(config.request_timeout))??;
    let shared = mirror.state_shared_with_readers();
    let writer = Writer { client, shared, cipher, request_timeout: config.request_timeout };
    tokio::spawn(run_store_tasks(mirror, writer.clone(), requests));
    Ok(writer)
}

/// Keeps the in-memory copy of etcd's data up to date, takes part in the leader election, and
/// serves requests until the store is closed.
async fn run_store_tasks(
    mirror: InMemoryEtcdMirror,
    writer: Writer,
    mut requests: mpsc::Receiver<Request>,
) {
    let (election_tx, election_rx) = watch::channel(ElectionState::default());
    let resign_tx = watch::Sender::new(false);
    let candidate = LeaderElectionCandidate::new(
        writer.client.clone(),
        writer.shared.clone(),
        election_rx,
        resign_tx.subscribe(),
    );
    let mut mirror_task = JoinSet::new();
    mirror_task.spawn(mirror.run(election_tx));
    let mut election_task = JoinSet::new();
    election_task.spawn(candidate.run());
    // Each request runs in its own task, so that a slow request does not delay the others. etcd
    // puts the requests in order, and the API server limits their number.
    let mut request_tasks = JoinSet::new();
    let mut close_reply = None;
    while close_reply.is_none() {
        let request = tokio::select! {
            request = requests.recv() => request,
            Some(_) = request_tasks.join_next() => continue,
        };
        let writer = writer.clone();
        match request {
            Some(Request::Commit { txn, reply }) => {
                request_tasks.spawn(async move { drop(reply.send(writer.commit(&txn).await)) });
            }
            Some(Request::Read { reply }) => {
                request_tasks
                    .spawn(async move { drop(reply.send(writer.latest_snapshot().await)) });
            }
            Some(Request::Change { reply, .. }) => {
                let why = "etcd manages its own members; use `etcdctl member`";
                drop(reply.send(Err(StoreError::Membership(why.into()))));
            }
            // Ignore the requests that only Skiff's own Raft store needs. A store on etcd has no
            // Raft peers and no local files. It also needs no transfer of the leadership, because
            // it resigns when it is closed.
            Some(
                Request::HandOver { .. }
                | Request::Step { .. }
                | Request::Unreachable { .. }
                | Request::Rewrite { .. }
                | Request::Wake,
            ) => {}
            Some(Request::Close { reply }) => close_reply = Some(reply),
            None => break,
        }
    }
    while request_tasks.join_next().await.is_some() {}
    resign_tx.send_replace(true);
    // Wait until the leader's lease is revoked. If etcd does not respond, the lease expires by
    // itself.
    let _ = timeout(lead::LEASE_TTL, election_task.join_next()).await;
    election_task.shutdown().await;
    mirror_task.shutdown().await;
    writer.shared.set_stop_reason(StoreError::Closed);
    drop(requests);
    if let Some(close_reply) = close_reply {
        // Ignore the error, which only means that the caller of `close` has stopped waiting.
        let _ = close_reply.send(Ok(()));
    }
}
