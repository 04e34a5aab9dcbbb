//! Checks that the product implements certain things in only one place. Tests and benchmarks may
//! have their own implementations.

/// Each entry has a piece of code that is typical of one implementation, and the only path in which
/// that code may appear.
const ALLOWED_LOCATIONS: &[(&str, &str)] = &[
    ("InitDone", "api/client/src/"),
    ("source: Some(EventSource", "api/client/src/events.rs"),
    ("CertVerifier for", "lib/http/"),
    ("ClientConfig::builder", "lib/http/"),
    ("legacy::Client", "lib/http/"),
    ("http1::handshake", "lib/http/"),
    (".handshake(TokioIo", "lib/http/"),
    ("tonic::client", "lib/http/src/grpc.rs"),
    ("Role::Server", "lib/http/src/websocket/"),
    ("# TYPE", "lib/util/src/metrics/"),
    ("TextEncoder", "lib/util/src/metrics/"),
    ("unsafe_libyaml", "lib/text/src/yaml/"),
    ("serde_saphyr", "lib/text/src/yaml/"),
    ("serde_yaml::to_", "lib/text/src/yaml/config.rs"),
    // Users' files must go through the YAML reader that has limits. This crate may use
    // `serde_yaml`, because it parses embedded YAML.
    ("serde_yaml::from_", "gateway/control/src/"),
    ("\"ms\"", "lib/text/src/duration.rs"),
    ("parse::<jiff::SignedDuration>", "lib/text/src/duration.rs"),
    (r#"{"match":"#, "network/host/src/nft/"),
    ("ClockWatch", "lib/util/src/clock/"),
    ("apply_script", "network/"),
    ("\"contexts\"", "api/src/kubeconfig.rs"),
];

/// Each entry has a piece of code from `ALLOWED_LOCATIONS`, and one more file in which that code
/// may appear.
const EXCEPTIONS: &[(&str, &str)] = &[
    // The function `render` is part of a released API, and writes a whole new kubeconfig.
    ("\"contexts\"", "apiserver/src/pki/kubeconfig.rs"),
    // Durations in nginx have their own grammar, which allows months and numbers without a unit.
    ("\"ms\"", "gateway/control/src/ingress/external_auth.rs"),
    // OpenAPI's format `duration` allows units in words, and is only validated, not converted to a
    // value.
    ("\"ms\"", "api/src/custom/format.rs"),
    // This code only erases the type of each event's object, and passes all events on to the
    // client's reflector.
    ("InitDone", "controllers/src/framework/cache/mod.rs"),
    // Only the gateway links the library for the curve P-521, so the gateway wraps the verifiers of
    // `lib/http/` to support that curve.
    ("CertVerifier for", "gateway/dataplane/src/table/tls/nistp521.rs"),
    // The mesh verifies SPIFFE IDs against a certificate authority that can change, and it uses
    // only one cipher suite.
    ("CertVerifier for", "gateway/dataplane/src/table/tls/mesh.rs"),
    ("ClientConfig::builder", "gateway/dataplane/src/table/tls/mesh.rs"),
    // The nftables table in a mesh member's pod comes from one template, in which only addresses
    // and numbers are filled in.
    ("apply_script", "mesh/capture/src/kernel.rs"),
];

#[test]
fn nothing_is_written_a_second_time() {
    let mut found = Vec::new();
    let mut at_home = vec![false; ALLOWED_LOCATIONS.len()];
    for (path, code) in crate::product_files() {
        let path = path.as_str();
        for (index, (text, home)) in
            ALLOWED_LOCATIONS.iter().enumerate().filter(|(_, (text, _))| code.contains(text))
        {
            match path.starts_with(home) {
                true => at_home[index] = true,
                false if EXCEPTIONS.contains(&(*text, path)) => {}
                false => found.push(format!("{path} has `{text}`; use {home}")),
            }
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
    assert!(!at_home.contains(&false), "each text still marks its original: {at_home:?}");
}

/// The crate in `lib/util/src/panics/` decides which work a panic stops, so no lock needs poisoning.
#[test]
fn locks_are_not_poisoned() {
    // In these places, types of a released API contain the standard library's locks.
    let released = ["agent/src/pod/api.rs", "agent/src/pod/worker/mod.rs", "proxy/src/"];
    for (path, code) in crate::product_files() {
        let is_released = released.iter().any(|place| path.starts_with(place));
        let ignores_poison = code.contains("PoisonError") || code.contains("poisoned");
        assert!(is_released || !ignores_poison, "{path}: use the locks of parking_lot");
    }
}

/// Parsers that follow a standard strictly, and so reject some input that Kubernetes accepts.
const STRICT_PARSERS: &[&str] = &[
    "serde_json::from_slice",
    "serde_json::from_str",
    "STANDARD.decode",
    "BASE64.decode",
    "json_patch::",
];

/// The paths of code that parses input from clients, webhooks and manifests.
const INPUT_READERS: &[&str] = &[
    "api/cel/src/value/",
    "api/src/custom/format.rs",
    "api/src/jsonpath/",
    "api/src/patch/",
    "api/src/shape/",
    "apiserver/src/admission/",
    "apiserver/src/extensions/conversion_webhook.rs",
    "apiserver/src/request/protobuf/",
    "apiserver/src/registry/",
    "apiserver/src/extensions/service_client/",
    "cli/src/skiffctl/advanced/kustomize/",
    "cli/src/skiffctl/shared/output.rs",
    "cli/src/skiffctl/advanced/patch.rs",
    "lib/text/src/yaml/",
];

/// Files in those paths that may use strict parsers, because they read only Skiff's own output.
const READERS_OF_OWN_OUTPUT: &[&str] = &["registry/continue_token.rs", "registry/filter.rs"];

#[test]
fn input_is_read_as_kubernetes_reads_it() {
    assert!(INPUT_READERS.iter().all(|path| crate::repository().join(path).exists()));
    for file in crate::files(|name| name.ends_with(".rs") && name != "tests.rs") {
        let path = file.strip_prefix(crate::repository()).unwrap();
        if INPUT_READERS.iter().any(|reader| path.starts_with(reader))
            && !READERS_OF_OWN_OUTPUT.iter().any(|exempt| path.ends_with(exempt))
        {
            let code = crate::read_product_code(&file);
            let strict = STRICT_PARSERS.iter().find(|text| code.contains(**text));
            assert_eq!(strict, None, "{}: use skiff_json or skiff_api::patch", path.display());
        }
    }
}

/// Returns whether code seems to wait for a wall-clock time: it reads the wall clock, subtracts
/// times, and sleeps for a computed duration.
fn sleeps_until_wall_clock_time(code: &str) -> bool {
    let has = |texts: &[&str]| texts.iter().any(|text| code.contains(text));
    let mut sleeps = ["sleep(", "sleep_until(", "timeout_at("]
        .into_iter()
        .flat_map(|call| code.split(call).skip(1));
    has(&["Timestamp::now", "SystemTime::now", "skiff_util::clock::now", "meta::now"])
        && has(&[
            "duration_since(",
            "duration_until(",
            " left(",
            "(left(",
            "::left(",
            " elapsed(",
            "::elapsed(",
        ])
        && sleeps.any(|argument| argument.starts_with(char::is_lowercase))
}

#[test]
fn deadlines_of_the_wall_clock_have_one_timer() {
    assert!(sleeps_until_wall_clock_time("sleep(left(due, Timestamp::now()))"));
    for file in crate::files(|name| name.ends_with(".rs")) {
        let path = file.strip_prefix(crate::repository()).unwrap().to_str().unwrap();
        if !["test", "bench/", "skiffctl/", "lib/util/src/clock/"]
            .iter()
            .any(|part| path.contains(part))
        {
            assert!(
                !sleeps_until_wall_clock_time(&crate::read_product_code(&file)),
                "{path}: Tokio's timers miss a suspend; wait for dates with skiff_util::clock::WallTimer"
            );
        }
    }
}
