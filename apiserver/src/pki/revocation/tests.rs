//! Tests which certificates a revocation covers, and the file of revocations.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::json;

use super::storage::RevocationFile;
use super::*;
use crate::pki::{CertificateAuthority, Leaf, admin_leaf, command_identity};

const MILLISECOND: Duration = Duration::from_millis(1);

fn new_ca() -> CertificateAuthority {
    let made = CertificateAuthority::generate(Timestamp::now()).unwrap();
    CertificateAuthority::from_pem(&made.certificate_pem, &made.key_pem).unwrap()
}

fn issue(ca: &CertificateAuthority, leaf: &Leaf, time: Timestamp) -> ClientCertificate {
    ClientCertificate::from_pem(ca.issue(leaf, time).unwrap().certificate_pem.as_bytes()).unwrap()
}

fn revoked(target: Target, time: Timestamp) -> Revocations {
    Revocations::from_iter([Revocation { time, target }])
}

#[test]
fn a_revocation_covers_its_target_and_nothing_else() {
    let ca = new_ca();
    let now = Timestamp::now();
    let jane = issue(&ca, &Leaf::client("jane", &["dev"]), now);
    let her_second = issue(&ca, &Leaf::client("jane", &["dev"]), now);
    let her_later = issue(&ca, &Leaf::client("jane", &["dev"]), now + MILLISECOND);
    let admin = issue(&ca, &admin_leaf(), now);
    let master = issue(&ca, &Leaf::client(AGENT_CLIENT_USER, &[MASTERS]), now);
    let certificates = [&jane, &her_second, &her_later, &admin, &master];
    for (target, expected) in [
        (Target::Certificate(jane.id.clone()), [true, false, false, false, false]),
        (Target::User("jane".into()), [true, true, false, false, false]),
        (Target::Administrators, [false, false, false, true, false]),
        (Target::User(AGENT_CLIENT_USER.into()), [false; 5]),
    ] {
        let list = revoked(target.clone(), now);
        let covered = certificates.map(|certificate| list.cover_certificate(certificate));
        assert_eq!(covered, expected, "{target:?}");
    }
}

#[test]
fn a_certificate_without_a_time_of_issue_cannot_escape() {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let now = Timestamp::now();
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, "jane");
    params.not_before = std::time::SystemTime::from(now).into();
    let certificate = ClientCertificate::read(params.self_signed(&key).unwrap().der()).unwrap();
    assert!(revoked(Target::User("jane".into()), now).cover_certificate(&certificate));
}

#[test]
fn a_wrong_clock_locks_nobody_out() {
    let ca = new_ca();
    let now = Timestamp::now();
    let mut list = revoked(Target::Administrators, now + Duration::from_hours(24 * 400));
    let issued = ca.issue_after(&admin_leaf(), now, &list).unwrap();
    let admin = ClientCertificate::from_pem(issued.certificate_pem.as_bytes()).unwrap();
    assert!(!list.cover_certificate(&admin));

    list.extend([Revocation { time: list.next_time(now), target: Target::Administrators }]);
    assert!(list.cover_certificate(&admin), "the next revocation still reaches it");

    let root = command_identity(&ca).unwrap();
    let root = ClientCertificate::from_pem(root.certificate_pem.as_bytes()).unwrap();
    assert!(!revoked(Target::Administrators, Timestamp::MAX).cover_certificate(&root));
}

#[test]
fn a_secret_cannot_revoke_until_the_end_of_time() {
    for (time, is_accepted) in [(Timestamp::now(), true), (IRREVOCABLE, false)] {
        let text = json!(Revocation { time, target: Target::Administrators }).to_string();
        let data = json!({"revocation": BASE64_STANDARD.encode(text)});
        let secret = json!({"metadata": {}, "type": "skiff.dev/revocation", "data": data});
        let secret = serde_json::from_value(secret).unwrap();
        assert_eq!(Revocation::from_secret(&secret).is_some(), is_accepted, "{time}");
    }
}

#[test]
fn a_token_id_contains_its_time() {
    let time = "2027-01-09T17:20:16.123Z".parse().unwrap();
    assert_eq!(time_in_token_id(&dated_token_id(time)), Some(time));
    assert_eq!(time_in_token_id(&uuid::Uuid::new_v4().to_string()), None);
}

#[test]
fn the_file_never_loses_a_revocation() {
    let dir = tempfile::tempdir().unwrap();
    let file = RevocationFile::new(dir.path(), &new_ca());
    let now = Timestamp::now();
    file.add(&revoked(Target::Administrators, now)).unwrap();
    file.add(&revoked(Target::Administrators, now - MILLISECOND)).unwrap();
    let token = |number: u32| Revocation { time: now, target: Target::Token(number.to_string()) };
    file.add(&(0..4000).map(token).collect()).unwrap();

    let path = dir.path().read_dir().unwrap().next().unwrap().unwrap().path();
    std::fs::write(&path, [b"\xff damage\n", &std::fs::read(&path).unwrap()[..]].concat()).unwrap();
    let read = file.read().unwrap();
    assert_eq!(read.iter().count(), 4001);
    assert!(read.cover(&Target::Administrators, now));

    let of_other_cluster = RevocationFile::new(dir.path(), &new_ca());
    assert!(of_other_cluster.read().unwrap().is_empty());
}

#[test]
fn the_list_of_removals_counts_as_a_revocation_secret() {
    use super::storage::{LIST_SECRET, NAMESPACE, is_revocation_secret};

    assert!(is_revocation_secret(NAMESPACE, LIST_SECRET));
    assert!(!is_revocation_secret("default", LIST_SECRET));
}
