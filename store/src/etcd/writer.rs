//! Translates transactions and linearizable reads into requests to etcd.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::client::{Client, revision_from_response_header};
use super::format::write_format_version_to_etcd;
use super::proto::{
    self, CREATED, DeleteRequest, EQUAL, GREATER, KeyValue, MODIFIED, Operand, Operation,
    PutRequest, RangeRequest, Response, TxnRequest, TxnResponse,
};
use crate::disk_error::DiskError;
use crate::encryption::{Cipher, EncryptionError};
use crate::state_machine;
use crate::types::{Committed, Compare, Entry, Key, Revision, StoreError, Txn, Write};
use crate::view::{SharedStoreState, Snapshot};
use crate::wire;

/// Sends the store's requests to etcd.
#[derive(Clone)]
pub(crate) struct Writer {
    pub(super) client: Client,
    pub(crate) shared: Arc<SharedStoreState>,
    pub(super) cipher: Arc<Cipher>,
    pub(super) request_timeout: Duration,
}

impl Writer {
    /// Commits an encoded transaction of the store as a single etcd transaction.
    pub(super) async fn commit(&self, txn: &[u8]) -> Result<Committed, StoreError> {
        let invalid = |error: &dyn std::fmt::Display| StoreError::Invalid(error.to_string());
        let txn = wire::decode_txn(txn, &self.cipher).map_err(|error| invalid(&error))?;
        let request = self.etcd_txn_request(&txn).map_err(|error| invalid(&error))?;
        self.with_timeout(async {
            let response = self.client.txn(&request).await?;
            let revision = revision_from_response_header(response.header.clone())?;
            // Wait for the mirror even if a condition failed, because a client that retries must be
            // able to read the conflicting state.
            self.wait_until_revision_received(revision).await?;
            if response.succeeded {
                self.convert_successful_txn_response(&txn, revision, response)
            } else {
                Err(self.failed_condition_error(&txn, response)?)
            }
        })
        .await
    }

    /// Returns a snapshot that includes all writes that etcd acknowledged before this call.
    pub(super) async fn latest_snapshot(&self) -> Result<Snapshot, StoreError> {
        self.with_timeout(async {
            self.wait_until_revision_received(self.client.newest_revision().await?).await?;
            Ok(self.shared.view.read().snapshot.clone())
        })
        .await
    }

    /// Rewrites the encrypted values of `snapshot` if etcd still stores them with an old encryption
    /// key. The rewritten values get new revisions.
    pub(crate) async fn reencrypt(&self, snapshot: &Snapshot) -> Result<(), StoreError> {
        let invalid = |error: &dyn std::fmt::Display| StoreError::Invalid(error.to_string());
        let current_cipher = self.cipher.with_current_key_only();
        let encrypted = snapshot.entries().values().filter(|entry| entry.encrypted);
        let keys = Vec::from_iter(encrypted.map(|entry| entry.key.clone()));
        for key in keys {
            let request =
                RangeRequest { key: self.client.etcd_key(&key), ..RangeRequest::default() };
            let response = self
                .with_timeout(async { Ok(self.client.read_key_range(&request).await?) })
                .await?;
            let has_old_key =
                |kv: &&KeyValue| wire::decode_etcd_value(&key, &kv.value, &current_cipher).is_err();
            let Some(kv) = response.kvs.first().filter(has_old_key) else { continue };
            let draft = wire::decode_etcd_value(&key, &kv.value, &self.cipher)
                .map_err(|error| invalid(&error))?;
            // Write only if the value is unchanged. Otherwise a concurrent write has already
            // encrypted it with the current key.
            let unchanged = Compare::Unchanged(key.clone(), Revision(kv.mod_revision as u64));
            let txn = Txn::default().when(unchanged).write(Write::Put(key, draft));
            let request = self.etcd_txn_request(&txn).map_err(|error| invalid(&error))?;
            self.with_timeout(async { Ok(self.client.txn(&request).await?) }).await?;
        }
        self.with_timeout(write_format_version_to_etcd(&self.client, &current_cipher)).await
    }

    /// Waits until this master's in-memory copy of etcd's data has reached `revision`.
    async fn wait_until_revision_received(&self, revision: Revision) -> Result<(), StoreError> {
        let mut newest_rx = self.shared.newest_tx.subscribe();
        newest_rx.wait_for(|newest| *newest >= revision).await.map_err(|_| StoreError::Closed)?;
        Ok(())
    }

    /// Runs `work` until it finishes, the request timeout passes, or the store stops. If etcd was
    /// unavailable, the next request uses another etcd member.
    async fn with_timeout<T>(
        &self,
        work: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let mut ended_rx = self.shared.stop_reason_tx.subscribe();
        let started_at = tokio::time::Instant::now();
        let result = tokio::select! {
            biased;
            _ = ended_rx.wait_for(Option::is_some) => Err(self.shared.stop_reason()),
            result = timeout(self.request_timeout, work) => {
                result.unwrap_or_else(|_| Err(timeout_error(self.request_timeout)))
            }
        };
        if matches!(result, Err(StoreError::Unavailable(_))) {
            self.client.channel.switch_endpoint_after_failure(started_at);
        }
        result
    }

    fn etcd_txn_request(&self, txn: &Txn) -> Result<TxnRequest, EncryptionError> {
        let to_operation = |write: &Write| -> Result<proto::RequestOp, EncryptionError> {
            Ok(match write {
                Write::Put(key, draft) => Operation::Put(PutRequest {
                    key: self.client.etcd_key(key),
                    value: wire::encode_etcd_value(key, draft, &self.cipher)?,
                    lease: 0,
                    prev_kv: true,
                }),
                Write::Delete(key) => Operation::Delete(DeleteRequest {
                    key: self.client.etcd_key(key),
                    prev_kv: true,
                }),
            }
            .into())
        };
        Ok(TxnRequest {
            compare: txn.compares.iter().map(|compare| self.etcd_compare(compare)).collect(),
            success: txn.writes.iter().map(to_operation).collect::<Result<_, _>>()?,
            failure: txn
                .compares
                .iter()
                .map(|compare| self.build_read_for_condition(compare))
                .collect(),
        })
    }

    fn etcd_compare(&self, compare: &Compare) -> proto::TxnCondition {
        let (key, result, target, operand) = match compare {
            // On etcd, the leader's term is the revision at which the leader key was created.
            Compare::Term(term) => {
                return proto::TxnCondition {
                    result: EQUAL,
                    target: CREATED,
                    key: self.client.metadata_key("leader"),
                    operand: Some(Operand::Created(*term as i64)),
                };
            }
            // etcd treats a missing key as created at revision zero.
            Compare::Absent(key) => (key, EQUAL, CREATED, Operand::Created(0)),
            Compare::Present(key) => (key, GREATER, CREATED, Operand::Created(0)),
            // The condition "the key was last written at revision 0" must always fail, because no
            // write has that revision. But etcd uses 0 for a missing key. So compare with -1, which
            // never matches.
            Compare::Unchanged(key, Revision(0)) => (key, EQUAL, MODIFIED, Operand::Modified(-1)),
            Compare::Unchanged(key, revision) => {
                (key, EQUAL, MODIFIED, Operand::Modified(revision.0 as i64))
            }
        };
        proto::TxnCondition {
            result,
            target,
            key: self.client.etcd_key(key),
            operand: Some(operand),
        }
    }

    /// Returns an operation that reads the key of a condition. etcd runs it if the transaction
    /// fails, so that the error can report the key's current state.
    fn build_read_for_condition(&self, compare: &Compare) -> proto::RequestOp {
        let key = match compare {
            Compare::Absent(key) | Compare::Present(key) | Compare::Unchanged(key, _) => {
                self.client.etcd_key(key)
            }
            Compare::Term(_) => self.client.metadata_key("leader"),
        };
        Operation::Range(RangeRequest { key, ..RangeRequest::default() }).into()
    }

    /// Converts etcd's response to a successful transaction into the store's result.
    fn convert_successful_txn_response(
        &self,
        txn: &Txn,
        revision: Revision,
        txn_response: TxnResponse,
    ) -> Result<Committed, StoreError> {
        let mut committed = Committed { revision, entries: Vec::new(), deleted: Vec::new() };
        for (write, response) in txn.writes.iter().zip(txn_response.responses) {
            match (write, response.response) {
                (Write::Put(key, draft), Some(Response::Put(put))) => {
                    let created =
                        put.prev_kv.map_or(revision, |kv| Revision(kv.create_revision as u64));
                    committed.entries.push(Arc::new(Entry {
                        key: key.clone(),
                        value: state_machine::insert_revision_into_value(draft.clone(), revision),
                        created,
                        modified: revision,
                        encrypted: draft.encrypted,
                    }));
                }
                (Write::Delete(key), Some(Response::Delete(delete))) => {
                    for kv in &delete.prev_kvs {
                        committed.deleted.push(Arc::new(entry_from_etcd(
                            key.clone(),
                            kv,
                            &self.cipher,
                        )?));
                    }
                }
                _ => {
                    return Err(StoreError::Unavailable(
                        "etcd's response does not match the writes of the transaction".into(),
                    ));
                }
            }
        }
        Ok(committed)
    }

    /// Finds out why etcd has rejected a transaction. The `Ok` value is the error to report to the
    /// client. It describes the first condition that was not met. `Err` means that etcd's response
    /// cannot be interpreted.
    fn failed_condition_error(
        &self,
        txn: &Txn,
        txn_response: TxnResponse,
    ) -> Result<StoreError, StoreError> {
        for (compare, response) in txn.compares.iter().zip(txn_response.responses) {
            let Some(Response::Range(range)) = response.response else { continue };
            let current_kv = range.kvs.first();
            let (key, is_met) = match compare {
                Compare::Term(term)
                    if current_kv.is_none_or(|kv| kv.create_revision as u64 != *term) =>
                {
                    return Ok(StoreError::Deposed { term: *term });
                }
                Compare::Term(_) => continue,
                Compare::Absent(key) => (key, current_kv.is_none()),
                Compare::Present(key) => (key, current_kv.is_some()),
                Compare::Unchanged(key, revision) => {
                    (key, current_kv.is_some_and(|kv| kv.mod_revision as u64 == revision.0))
                }
            };
            if !is_met {
                let current = current_kv
                    .map(|kv| entry_from_etcd(key.clone(), kv, &self.cipher).map(Arc::new))
                    .transpose()?;
                return Ok(StoreError::Conflict { key: key.clone(), current });
            }
        }
        Err(StoreError::Unavailable(
            "etcd rejected the transaction, but its response shows no failed condition".into(),
        ))
    }
}

/// Returns the error for a request to etcd that has timed out.
pub(super) fn timeout_error(time_limit: Duration) -> StoreError {
    StoreError::Unavailable(format!("etcd did not respond within {} s", time_limit.as_secs_f32()))
}

/// Converts a key and value from etcd to an entry.
pub(super) fn entry_from_etcd(
    key: Key,
    kv: &KeyValue,
    cipher: &Cipher,
) -> Result<Entry, StoreError> {
    let draft = wire::decode_etcd_value(&key, &kv.value, cipher).map_err(|error| {
        StoreError::Disk(DiskError::new(format!("cannot decode etcd's value of {key}: {error}")))
    })?;
    let modified = Revision(kv.mod_revision as u64);
    Ok(Entry {
        key,
        created: Revision(kv.create_revision as u64),
        modified,
        encrypted: draft.encrypted,
        value: state_machine::insert_revision_into_value(draft, modified),
    })
}
