//! Tests certificate renewal against a fake API server, with Tokio's clock paused.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::SystemTime;

use jiff::SignedDuration;
use rcgen::{CertificateSigningRequestParams, CertifiedIssuer, PublicKeyData as _, SanType};
use skiff_api::untyped::text;

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

#[derive(Default)]
struct FakeMaster {
    is_down: AtomicBool,
    signed_keys: Mutex<Vec<Vec<u8>>>,
}

impl FakeMaster {
    /// Signs the request. The certificate is always for the ServiceAccount `shop/web`, whichever
    /// account was requested.
    fn sign(&self, body: &[u8]) -> Value {
        let signing_request: Value = serde_json::from_slice(body).unwrap();
        let mut csr =
            CertificateSigningRequestParams::from_pem(text(&signing_request["request"])).unwrap();
        self.signed_keys.lock().push(csr.public_key.der_bytes().to_vec());
        let id = skiff_api::mesh::spiffe_id("shop", "web");
        csr.params.subject_alt_names = vec![SanType::URI(id.try_into().unwrap())];
        csr.params.not_after = (SystemTime::from(skiff_util::clock::now()) + 24 * HOUR).into();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let ca = CertifiedIssuer::self_signed(CertificateParams::default(), key).unwrap();
        let certificate = csr.signed_by(&ca).unwrap().pem();
        json!({"certificate": certificate, "roots": ca.pem(), "lifetimeSeconds": 24 * 3600})
    }

    fn distinct_key_count(&self) -> usize {
        std::collections::BTreeSet::from_iter(self.signed_keys.lock().iter()).len()
    }
}

fn start_store_with_fake_master() -> (Arc<FakeMaster>, Certificates) {
    let master = Arc::<FakeMaster>::default();
    let store = Certificates::new();
    let served = master.clone();
    let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
        let master = served.clone();
        async move {
            if master.is_down.load(Relaxed) {
                std::future::pending::<()>().await;
            }
            let response_body =
                master.sign(&request.into_body().collect_bytes().await?).to_string();
            Ok::<_, kube::Error>(http::Response::new(kube::client::Body::from(
                response_body.into_bytes(),
            )))
        }
    });
    tokio::spawn(store.clone().run(Client::new(service, "default")));
    (master, store)
}

#[tokio::test(start_paused = true)]
async fn an_account_has_one_key_that_is_replaced_while_it_is_held() {
    let (master, store) = start_store_with_fake_master();
    let [first, second] = [(); 2].map(|()| store.hold("shop", "web"));
    first.issued().await;
    drop(first);
    sleep(9 * HOUR).await;
    assert_eq!(master.distinct_key_count(), 1);
    sleep(4 * HOUR).await;
    assert_eq!(master.distinct_key_count(), 2);

    let identity = Arc::downgrade(second.identity());
    drop(second);
    sleep(48 * HOUR).await;
    assert_eq!((master.distinct_key_count(), identity.strong_count()), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn an_expired_certificate_is_replaced_when_a_master_returns() {
    let (master, store) = start_store_with_fake_master();
    let held = store.hold("shop", "web");
    held.issued().await;
    master.is_down.store(true, Relaxed);
    skiff_util::clock::move_clock(SignedDuration::from_hours(48));
    sleep(HOUR / 60).await;
    assert!(held.not_after().unwrap() < skiff_util::clock::now());
    assert_eq!(held.error().unwrap(), "the API server does not answer the certificate request");

    master.is_down.store(false, Relaxed);
    sleep(REQUEST_TIMEOUT + MAX_RETRY_DELAY).await;
    assert!(held.not_after().unwrap() > skiff_util::clock::now());
    assert_eq!(held.error(), None);
}

#[tokio::test(start_paused = true)]
async fn a_certificate_of_another_account_is_refused() {
    let held = start_store_with_fake_master().1.hold("shop", "db");
    assert!(timeout(MAX_RETRY_DELAY, held.issued()).await.is_err());
    assert!(held.error().unwrap().contains("not issued for"));
}

#[test]
fn renewal_is_early_enough_for_both_clocks() {
    let now = Timestamp::UNIX_EPOCH;
    for (left_hours, expected) in
        [(10, Some(4)), (30, Some(4)), (5, Some(2)), (0, None), (35, None)]
    {
        let due = plan_renewal(now + left_hours * HOUR, 10 * HOUR, now);
        assert_eq!(due.map(|due| due.as_second() / 3600), expected, "{left_hours}");
    }
}
