//! A small client for etcd. It converts between the store's keys and etcd's keys. It also has the
//! calls that the other etcd modules share.

use std::sync::Arc;

use super::grpc::{CallError, Channel};
use super::proto::{self, RangeRequest, RangeResponse, TXN, TxnRequest, TxnResponse};
use crate::types::{Revision, StoreError};

/// A connection to etcd, together with the prefix that all of Skiff's keys have in etcd.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) channel: Arc<Channel>,
    pub(super) prefix: Arc<str>,
}

impl Client {
    /// Returns the etcd key that saves the store's key `key`.
    pub(super) fn etcd_key(&self, key: &str) -> Vec<u8> {
        format!("{}/{key}", self.prefix).into_bytes()
    }

    /// Returns the store's key that is saved under `etcd_key`, or `None` if that etcd key is not
    /// one of the store's keys.
    pub(super) fn store_key<'a>(&self, etcd_key: &'a [u8]) -> Option<&'a str> {
        let key = etcd_key.strip_prefix(self.prefix.as_bytes())?.strip_prefix(b"/")?;
        std::str::from_utf8(key).ok()
    }

    /// Returns the etcd key for a piece of the store's metadata, such as `/skiff.leader`. These
    /// keys are outside the range of the store's ordinary keys.
    pub(super) fn metadata_key(&self, name: &str) -> Vec<u8> {
        format!("{}.{name}", self.prefix).into_bytes()
    }

    /// Reads one key or a range of keys from etcd.
    pub(super) async fn read_key_range(
        &self,
        request: &RangeRequest,
    ) -> Result<RangeResponse, CallError> {
        self.channel.call_etcd_method(proto::RANGE, request).await
    }

    /// Runs a transaction.
    pub(super) async fn txn(&self, request: &TxnRequest) -> Result<TxnResponse, CallError> {
        self.channel.call_etcd_method(TXN, request).await
    }

    /// Requests etcd's newest revision, confirmed by its quorum.
    pub(super) async fn newest_revision(&self) -> Result<Revision, CallError> {
        // Only the revision in the response's header is needed, so read a key that never exists.
        let request = RangeRequest { key: self.metadata_key("newest"), ..RangeRequest::default() };
        revision_from_response_header(self.read_key_range(&request).await?.header)
    }
}

/// Returns the revision in the header of a response from etcd.
pub(super) fn revision_from_response_header(
    header: Option<proto::Header>,
) -> Result<Revision, CallError> {
    header
        .map(|header| Revision(header.revision as u64))
        .ok_or_else(|| CallError::Failed("the response has no header".into()))
}

impl From<CallError> for StoreError {
    fn from(error: CallError) -> Self {
        match error {
            // etcd has no status codes of its own, so only its message tells its refusals apart.
            CallError::Refused(why) if why.ends_with("database space exceeded") => {
                Self::EtcdFull(why)
            }
            CallError::Refused(why) if why.starts_with("etcdserver: ") => Self::EtcdRefused(why),
            CallError::Refused(why) => Self::Invalid(why),
            CallError::Failed(_) => Self::Unavailable(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_told_apart() {
        let full = "etcdserver: mvcc: database space exceeded";
        let too_large = "etcdserver: request is too large";
        let from_grpc = "grpc: received message larger than max";
        let cases = [
            (full, StoreError::EtcdFull(full.into())),
            (too_large, StoreError::EtcdRefused(too_large.into())),
            (from_grpc, StoreError::Invalid(from_grpc.into())),
        ];
        for (message, expected) in cases {
            assert_eq!(StoreError::from(CallError::Refused(message.into())), expected);
        }
    }
}
