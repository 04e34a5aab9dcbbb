use super::*;

/// Encodes a field with text or a message.
fn bytes(number: u8, content: &[u8]) -> Vec<u8> {
    let mut out =
        if number < 16 { vec![number << 3 | 2] } else { vec![number << 3 | 0x82, number >> 4] };
    let mut length = content.len();
    while length >= 0x80 {
        out.push((length & 0x7f) as u8 | 0x80);
        length >>= 7;
    }
    out.push(length as u8);
    out.extend_from_slice(content);
    out
}

fn varint(number: u8, value: u8) -> Vec<u8> {
    vec![number << 3, value]
}

fn envelope(version: &str, kind: &str, raw: &[u8]) -> Vec<u8> {
    let meta = [bytes(1, version.as_bytes()), bytes(2, kind.as_bytes())].concat();
    [MAGIC.to_vec(), bytes(1, &meta), bytes(2, raw), bytes(3, b""), bytes(4, b"")].concat()
}

#[test]
fn definitions_have_schemas() {
    let item = [bytes(5, b"number"), vec![11 << 3 | 1], 0f64.to_le_bytes().to_vec()].concat();
    let list = [bytes(24, &bytes(1, &item)), bytes(8, &bytes(1, b"[1]"))].concat();
    let map = bytes(30, &[varint(1, 1), bytes(2, &list)].concat());
    let version = [bytes(4, &bytes(1, &map)), bytes(5, &bytes(1, b""))].concat();
    let spec = bytes(2, &bytes(7, &version));
    let read = decode(&envelope("apiextensions.k8s.io/v1", "CustomResourceDefinition", &spec));
    let list = json!({"items": {"type": "number", "minimum": 0}, "default": [1]});
    let expected = json!([{"subresources": {"status": {}},
        "schema": {"openAPIV3Schema": {"additionalProperties": list}}}]);
    assert_eq!(read.unwrap()["spec"]["versions"], expected);
}

#[test]
fn a_promoted_version_has_the_fields_of_the_stored_one() {
    let version = "admissionregistration.k8s.io/v1";
    let kind = "MutatingAdmissionPolicyBinding";
    let read = decode(&envelope(version, kind, &bytes(2, &bytes(1, b"p")))).unwrap();
    assert_eq!((&read["apiVersion"], &read["spec"]["policyName"]), (&json!(version), &json!("p")));
}

#[test]
fn objects_equal_those_in_json() {
    let label = bytes(11, &[bytes(1, b"app"), bytes(2, b"web")].concat());
    // name, generateName, creationTimestamp and generation as Go writes them.
    let metadata = [bytes(1, b"web"), bytes(2, b""), bytes(8, b""), varint(7, 0), label].concat();
    let port = [
        bytes(1, b"http"),
        bytes(2, b"TCP"),
        varint(3, 80),
        bytes(4, &[varint(1, 1), varint(2, 0), bytes(3, b"web")].concat()),
        varint(5, 0),
    ];
    let unset = [
        bytes(1, b""),
        varint(3, 81),
        bytes(4, &[varint(1, 0), varint(2, 0), bytes(3, b"")].concat()),
        varint(5, 0),
    ];
    let spec = [
        bytes(1, &port.concat()),
        bytes(1, &unset.concat()),
        bytes(3, b""),
        bytes(4, b"ClusterIP"),
    ]
    .concat();
    let body =
        envelope("v1", "Service", &[bytes(1, &metadata), bytes(2, &spec), bytes(3, b"")].concat());
    assert_eq!(
        decode(&body).unwrap(),
        json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "web", "labels": {"app": "web"}},
            "spec": {
                "ports": [
                    {"name": "http", "protocol": "TCP", "port": 80, "targetPort": "web"},
                    {"port": 81},
                ],
                "type": "ClusterIP",
            },
            "status": {},
        })
    );
}

#[test]
fn set_zeros_are_kept_and_inline_messages_merged() {
    // Deployment with replicas 0, minReadySeconds 0.
    let spec = [varint(1, 0), varint(5, 0)].concat();
    let body = envelope("apps/v1", "Deployment", &bytes(2, &spec));
    assert_eq!(decode(&body).unwrap()["spec"], json!({"replicas": 0}));

    // A volume's source is a message of its own; in JSON it is not.
    let empty_dir = bytes(2, &bytes(2, &bytes(1, b"Memory")));
    let volume = [bytes(1, b"tmp"), empty_dir].concat();
    let body = envelope("v1", "Pod", &bytes(2, &bytes(1, &volume)));
    let expected = json!([{"name": "tmp", "emptyDir": {"medium": "Memory"}}]);
    assert_eq!(decode(&body).unwrap()["spec"]["volumes"], expected);
}

#[test]
fn all_types_of_values_are_decoded() {
    let data = bytes(2, &[bytes(1, b"k"), bytes(2, b"\x00\xff")].concat());
    let secret = decode(&envelope("v1", "Secret", &data)).unwrap();
    assert_eq!(secret["data"], json!({"k": "AP8="}));

    let limit = bytes(1, &[bytes(1, b"cpu"), bytes(2, &bytes(1, b"100m"))].concat());
    let container = [bytes(1, b"c"), bytes(8, &limit)].concat();
    let pod = decode(&envelope("v1", "Pod", &bytes(2, &bytes(2, &container)))).unwrap();
    assert_eq!(pod["spec"]["containers"][0]["resources"], json!({"limits": {"cpu": "100m"}}));

    let options = decode(&envelope("apps/v1", "DeleteOptions", &varint(1, 0))).unwrap();
    assert_eq!(options["gracePeriodSeconds"], 0);
}

#[test]
fn invalid_messages_are_refused() {
    assert!(matches!(decode(b"{}"), Err(Malformed(_))));
    assert!(matches!(decode(b"k8s\0\x12\xff"), Err(Malformed(_))));
    assert!(matches!(decode(&envelope("v1", "Pod", &bytes(2, &varint(2, 1)))), Err(Malformed(_))));
    assert!(matches!(
        decode(&envelope("x/v1", "Thing", b"")),
        Err(DecodeError::UnknownType { .. })
    ));
    // A definition's `spec.versions.schema.openAPIV3Schema.not.not…`.
    let nested = |depth| {
        let path = std::iter::repeat_n(28, depth).chain([1, 4, 7, 2]);
        let raw = path.fold(Vec::new(), |raw, number| bytes(number, &raw));
        decode(&envelope("apiextensions.k8s.io/v1", "CustomResourceDefinition", &raw))
    };
    assert!(nested(3).is_ok());
    assert!(matches!(nested(200), Err(Malformed(_))));
}

#[test]
fn every_pointer_keeps_its_zero() {
    for shape in skiff_api::shape::types() {
        for field in shape.fields.iter().filter(|field| !field.required) {
            let zero = match field.shape() {
                Shape::Bool | Shape::Int32 | Shape::Int64 => Wire::Varint(0),
                Shape::Number => Wire::Fixed64(0),
                Shape::String | Shape::IntOrString => Wire::Bytes(b""),
                _ => continue,
            };
            let mut object = Map::new();
            add(&mut object, field, zero, 0).unwrap();
            assert_eq!(!object.is_empty(), field.pointer, "{}.{}", shape.name, field.name);
        }
    }
    let spec = bytes(2, &bytes(1, &[varint(1, 0), varint(2, 0)].concat()));
    let budget = decode(&envelope("policy/v1", "PodDisruptionBudget", &spec)).unwrap();
    assert_eq!(budget["spec"], json!({"minAvailable": 0}));
}
