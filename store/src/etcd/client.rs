//! Names of keys in etcd, and calls that all parts of this module use.

use std::sync::Arc;

use super::grpc::{CallError, Channel};
use super::proto::{self, RangeRequest, RangeResponse, TXN, TxnRequest, TxnResponse};
use crate::types::{Revision, StoreError};

/// A channel to etcd, and the prefix of all keys.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) channel: Arc<Channel>,
    pub(super) prefix: Arc<str>,
}

impl Client {
    /// Returns the name in etcd of a key of the store.
    pub(super) fn etcd_key(&self, key: &str) -> Vec<u8> {
        format!("{}/{key}", self.prefix).into_bytes()
    }

    /// Returns the key of the store for a name in etcd, if it belongs to one.
    pub(super) fn store_key<'a>(&self, etcd_key: &'a [u8]) -> Option<&'a str> {
        let key = etcd_key.strip_prefix(self.prefix.as_bytes())?.strip_prefix(b"/")?;
        std::str::from_utf8(key).ok()
    }

    /// Returns the name of metadata beside the keys.
    pub(super) fn metadata_key(&self, name: &str) -> Vec<u8> {
        format!("{}.{name}", self.prefix).into_bytes()
    }

    /// Reads keys.
    pub(super) async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, CallError> {
        self.channel.call(proto::RANGE, request).await
    }

    /// Runs a transaction.
    pub(super) async fn txn(&self, request: &TxnRequest) -> Result<TxnResponse, CallError> {
        self.channel.call(TXN, request).await
    }

    /// Requests etcd's newest revision, confirmed by its quorum.
    pub(super) async fn newest_revision(&self) -> Result<Revision, CallError> {
        // Any key would do; this one never exists.
        let request = RangeRequest { key: self.metadata_key("newest"), ..RangeRequest::default() };
        response_revision(self.range(&request).await?.header)
    }
}

/// Revision of an answer from etcd.
pub(super) fn response_revision(header: Option<proto::Header>) -> Result<Revision, CallError> {
    header
        .map(|header| Revision(header.revision as u64))
        .ok_or_else(|| CallError::Failed("an answer without a header".into()))
}

// etcd's refusals have only a text, and `StoreError` is released and cannot gain variants.
impl StoreError {
    /// Whether etcd refused the request. The text is then etcd's own, and clients may see it.
    pub fn is_refused_by_etcd(&self) -> bool {
        matches!(self, Self::Invalid(why) if why.starts_with("etcdserver: "))
    }

    /// Whether etcd refused a write because its database has reached its quota.
    pub fn is_etcd_full(&self) -> bool {
        matches!(self, Self::Invalid(why) if why.ends_with("database space exceeded"))
    }
}

impl From<CallError> for StoreError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Refused(why) => Self::Invalid(why),
            CallError::Failed(_) => Self::Unavailable(error.to_string()),
        }
    }
}
