//! Checks the format of the data in etcd.

use super::client::Client;
use super::proto::{
    self, CREATED, EQUAL, Operand, Operation, PutRequest, RangeRequest, Response, TxnRequest,
};
use crate::encryption::Cipher;
use crate::types::StoreError;

/// The format version of the data in etcd that this program reads and writes.
const FORMAT_VERSION: u32 = 1;

/// Checks that the data in etcd has the expected format version and a known encryption key. If etcd
/// has no format key yet and `reserve` is true, writes that key.
pub(super) async fn check_etcd_data_format(
    client: &Client,
    cipher: &Cipher,
    reserve: bool,
) -> Result<(), StoreError> {
    let format_key = client.metadata_key("format");
    let key_is_absent = proto::TxnCondition {
        result: EQUAL,
        target: CREATED,
        key: format_key.clone(),
        operand: Some(Operand::Created(0)),
    };
    let txn_response = client
        .txn(&TxnRequest {
            compare: vec![key_is_absent],
            success: Vec::from_iter(reserve.then(|| build_format_version_write(client, cipher))),
            failure: vec![
                Operation::Range(RangeRequest { key: format_key, ..RangeRequest::default() })
                    .into(),
            ],
        })
        .await?;
    if txn_response.succeeded {
        return Ok(());
    }
    let format_kv =
        txn_response.responses.into_iter().find_map(|response| match response.response {
            Some(Response::Range(range)) => range.kvs.into_iter().next(),
            _ => None,
        });
    let stored_format =
        format_kv.map_or(String::new(), |kv| String::from_utf8_lossy(&kv.value).into_owned());
    // The stored format string ends with the id of an encryption key. During a key rotation, that
    // is still the id of the old key. So accept the id of any key that the cipher has.
    let known_key_id = stored_format.rsplit(' ').next().filter(|id| cipher.has_key_id(id));
    compare_format(
        &stored_format,
        &format_version_string(known_key_id.unwrap_or(&cipher.current_key_id())),
        &client.prefix,
    )
}

/// Saves the data format's version and the current encryption key's id in etcd. This records that
/// no value needs an older encryption key any more.
pub(super) async fn write_format_version_to_etcd(
    client: &Client,
    cipher: &Cipher,
) -> Result<(), StoreError> {
    let success = vec![build_format_version_write(client, cipher)];
    client.txn(&TxnRequest { success, ..TxnRequest::default() }).await?;
    Ok(())
}

fn build_format_version_write(client: &Client, cipher: &Cipher) -> proto::RequestOp {
    let value = format_version_string(&cipher.current_key_id()).into_bytes();
    Operation::Put(PutRequest {
        key: client.metadata_key("format"),
        value,
        ..PutRequest::default()
    })
    .into()
}

fn format_version_string(key_id: &str) -> String {
    format!("skiff-store {FORMAT_VERSION} {key_id}")
}

/// Compares the format string in etcd with the expected string, and returns an error that explains
/// any difference.
fn compare_format(stored: &str, expected: &str, prefix: &str) -> Result<(), StoreError> {
    let fields: Vec<_> = stored.split(' ').collect();
    match fields[..] {
        _ if stored == expected => Ok(()),
        ["skiff-store", version, _] if version == FORMAT_VERSION.to_string() => {
            Err(StoreError::Invalid(format!(
                "the data in etcd under {} was made with another sealing key (the key that \
                 encrypts Secrets)",
                prefix
            )))
        }
        ["skiff-store", version, _] => Err(StoreError::Invalid(format!(
            "the data in etcd under {} has format {version}, this program reads format \
             {FORMAT_VERSION}: use the version of Skiff that wrote the data",
            prefix
        ))),
        _ => Err(StoreError::Invalid(format!(
            "the data in etcd under {} was not written by Skiff",
            prefix
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_formats_are_explained() {
        let cases = [
            ("skiff-store 1 00ff", None),
            ("skiff-store 1 00fe", Some("another sealing key")),
            ("skiff-store 2 00ff", Some("has format 2, this program reads format 1")),
            ("something else", Some("not written by Skiff")),
            ("", Some("not written by Skiff")),
        ];
        for (stored, expected) in cases {
            let result = compare_format(stored, "skiff-store 1 00ff", "/skiff");
            match (result, expected) {
                (Ok(()), None) => {}
                (Err(error), Some(words)) => {
                    assert!(error.to_string().contains(words), "{stored}: {error}");
                }
                (result, _) => panic!("{stored}: {result:?}"),
            }
        }
    }
}
