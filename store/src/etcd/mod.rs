//! Store on an external etcd cluster.
//!
//! Users of the store see no difference: revisions are etcd's own, each
//! transaction is one etcd transaction, and reads, lists and watches are served
//! from memory. Here this memory is a mirror of etcd: [`mirror`] loads every
//! key once and then follows one watch over all of etcd, so etcd serves one
//! watch however many clients there are. A write is answered when the mirror
//! has received it. A linearizable read asks etcd for its newest revision and
//! waits until the mirror reaches it. So clients read their own writes, through
//! any master.
//!
//! ```text
//! /skiff/KEY        a value: see `wire::encode_draft`; secrets are encrypted
//! /skiff.format     version of the above, fingerprint of the encryption key
//! /skiff.leader     leading master, kept by a lease (see `lead`)
//! ```
//!
//! The watch includes keys of other users. So it reports every revision, and
//! the mirror knows that it is up to date without progress requests, which etcd
//! answers wrongly before 3.4.25 and 3.5.8. A dedicated etcd cluster is
//! assumed; a shared one works, with additional traffic.
//!
//! In reading order: `config`; `writer`, `mirror` and `lead` as described
//! above; then `client` and `format`, `grpc` and `proto`.
//!
//! Left out: users and passwords (client certificates replace them), and a way
//! around etcd's limits: 128 operations in a transaction, 1.5 MB in a request.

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
use format::check_format;
use grpc::Channel;
use lead::{Candidate, ElectionState};
use mirror::Mirror;
pub(crate) use writer::Writer;
use writer::timeout_error;

/// Loads all keys, then follows etcd and serves `requests` until it is asked to
/// close or all handles are dropped.
pub(crate) async fn open(
    config: &EtcdConfig,
    reserve: bool,
    cipher: Arc<Cipher>,
    requests: mpsc::Receiver<Request>,
) -> Result<Writer, StoreError> {
    if config.endpoints.is_empty() {
        return Err(StoreError::Invalid("no etcd endpoint is named".into()));
    }
    let tls = config.tls.as_ref().map(tls_client_config).transpose()?;
    let client = Client {
        channel: Arc::new(Channel::new(config.endpoints.clone(), tls)),
        prefix: config.prefix.as_str().into(),
    };
    client.channel.select_working_endpoint(|| client.newest_revision()).await?;
    let opening = async {
        check_format(&client, &cipher, reserve).await?;
        Mirror::load(client.clone(), cipher.clone(), config).await
    };
    let mirror = timeout(config.request_timeout, opening)
        .await
        .map_err(|_| timeout_error(config.request_timeout))??;
    let shared = mirror.shared();
    let writer = Writer { client, shared, cipher, request_timeout: config.request_timeout };
    tokio::spawn(run_store_tasks(mirror, writer.clone(), requests));
    Ok(writer)
}

/// Runs all tasks of a store on etcd.
async fn run_store_tasks(mirror: Mirror, writer: Writer, mut requests: mpsc::Receiver<Request>) {
    let (election_tx, election_rx) = watch::channel(ElectionState::default());
    let resign_tx = watch::Sender::new(false);
    let candidate = Candidate::new(
        writer.client.clone(),
        writer.shared.clone(),
        election_rx,
        resign_tx.subscribe(),
    );
    let mut mirror_task = JoinSet::new();
    mirror_task.spawn(mirror.run(election_tx));
    let mut election_task = JoinSet::new();
    election_task.spawn(candidate.run());
    // Each request is a task: etcd orders them, and a slow one must not delay
    // the others. The API server limits their number.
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
                let why = "etcd has members of its own, see `etcdctl member`";
                drop(reply.send(Err(StoreError::Membership(why.into()))));
            }
            // Closing releases the leadership, and a store on etcd has no
            // peers and no checkpoints.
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
    // If etcd does not answer, the lease expires by itself.
    let _ = timeout(lead::LEASE_TTL, election_task.join_next()).await;
    election_task.shutdown().await;
    mirror_task.shutdown().await;
    writer.shared.set_stop_reason(StoreError::Closed);
    drop(requests);
    if let Some(close_reply) = close_reply {
        // Sending fails if the caller of close has stopped waiting.
        let _ = close_reply.send(Ok(()));
    }
}
