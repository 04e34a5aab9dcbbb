//! Checks the format of the data in etcd.

use super::client::Client;
use super::proto::{
    self, CREATED, EQUAL, Op, Operand, PutRequest, RangeRequest, Response, TxnRequest,
};
use crate::encryption::Cipher;
use crate::types::StoreError;

/// Version of the data in etcd that this program reads and writes.
const FORMAT: u32 = 1;

/// Checks the format. With `reserve`, writes it to an empty etcd.
pub(super) async fn check_format(
    client: &Client,
    cipher: &Cipher,
    reserve: bool,
) -> Result<(), StoreError> {
    let name = client.aside("format");
    let absent = proto::Compare {
        result: EQUAL,
        target: CREATED,
        key: name.clone(),
        operand: Some(Operand::Created(0)),
    };
    let answer = client
        .txn(&TxnRequest {
            compare: vec![absent],
            success: Vec::from_iter(reserve.then(|| put_format(client, cipher))),
            failure: vec![Op::Range(RangeRequest { key: name, ..RangeRequest::default() }).into()],
        })
        .await?;
    if answer.succeeded {
        return Ok(());
    }
    let found = answer.responses.into_iter().find_map(|response| match response.response {
        Some(Response::Range(range)) => range.kvs.into_iter().next(),
        _ => None,
    });
    let found = found.map_or(String::new(), |kv| String::from_utf8_lossy(&kv.value).into_owned());
    // During a rotation etcd still names the former key.
    let known = found.rsplit(' ').next().filter(|id| cipher.has(id));
    judge_format(&found, &format_of(known.unwrap_or(&cipher.id())), &client.prefix)
}

/// Records that all values need only the current key.
pub(super) async fn write_format(client: &Client, cipher: &Cipher) -> Result<(), StoreError> {
    let success = vec![put_format(client, cipher)];
    client.txn(&TxnRequest { success, ..TxnRequest::default() }).await?;
    Ok(())
}

fn put_format(client: &Client, cipher: &Cipher) -> proto::RequestOp {
    let value = format_of(&cipher.id()).into_bytes();
    Op::Put(PutRequest { key: client.aside("format"), value, ..PutRequest::default() }).into()
}

fn format_of(key_id: &str) -> String {
    format!("skiff-store {FORMAT} {key_id}")
}

/// Compares the format in etcd with the expected one.
fn judge_format(found: &str, expected: &str, prefix: &str) -> Result<(), StoreError> {
    let fields: Vec<_> = found.split(' ').collect();
    match fields[..] {
        _ if found == expected => Ok(()),
        ["skiff-store", version, _] if version == FORMAT.to_string() => Err(StoreError::Invalid(
            format!("what etcd holds under {} was made with another sealing key", prefix),
        )),
        ["skiff-store", version, _] => Err(StoreError::Invalid(format!(
            "what etcd holds under {} has format {version}, this program reads format {FORMAT}: \
             use the program that wrote it",
            prefix
        ))),
        _ => Err(StoreError::Invalid(format!("what etcd holds under {} is not of Skiff", prefix))),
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
            ("something else", Some("not of Skiff")),
            ("", Some("not of Skiff")),
        ];
        for (found, expected) in cases {
            let judged = judge_format(found, "skiff-store 1 00ff", "/skiff");
            match (judged, expected) {
                (Ok(()), None) => {}
                (Err(error), Some(words)) => {
                    assert!(error.to_string().contains(words), "{found}: {error}");
                }
                (judged, _) => panic!("{found}: {judged:?}"),
            }
        }
    }
}
