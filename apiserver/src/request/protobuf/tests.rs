use super::*;

/// Encodes a length-delimited protobuf field, which contains a string or a nested message.
fn bytes_field(number: u8, content: &[u8]) -> Vec<u8> {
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

fn varint_field(number: u8, value: u8) -> Vec<u8> {
    vec![number << 3, value]
}

fn body_with_envelope(version: &str, kind: &str, raw: &[u8]) -> Vec<u8> {
    let meta = [bytes_field(1, version.as_bytes()), bytes_field(2, kind.as_bytes())].concat();
    [
        MAGIC_PREFIX.to_vec(),
        bytes_field(1, &meta),
        bytes_field(2, raw),
        bytes_field(3, b""),
        bytes_field(4, b""),
    ]
    .concat()
}

#[test]
fn the_schemas_of_crds_are_decoded() {
    let item = [bytes_field(5, b"number"), vec![11 << 3 | 1], 0f64.to_le_bytes().to_vec()].concat();
    let list =
        [bytes_field(24, &bytes_field(1, &item)), bytes_field(8, &bytes_field(1, b"[1]"))].concat();
    let map = bytes_field(30, &[varint_field(1, 1), bytes_field(2, &list)].concat());
    let version =
        [bytes_field(4, &bytes_field(1, &map)), bytes_field(5, &bytes_field(1, b""))].concat();
    let spec = bytes_field(2, &bytes_field(7, &version));
    let read =
        decode(&body_with_envelope("apiextensions.k8s.io/v1", "CustomResourceDefinition", &spec));
    let list = json!({"items": {"type": "number", "minimum": 0}, "default": [1]});
    let expected = json!([{"subresources": {"status": {}},
        "schema": {"openAPIV3Schema": {"additionalProperties": list}}}]);
    assert_eq!(read.unwrap()["spec"]["versions"], expected);
}

#[test]
fn a_promoted_version_has_the_fields_of_the_stored_one() {
    let version = "admissionregistration.k8s.io/v1";
    let kind = "MutatingAdmissionPolicyBinding";
    let read =
        decode(&body_with_envelope(version, kind, &bytes_field(2, &bytes_field(1, b"p")))).unwrap();
    assert_eq!((&read["apiVersion"], &read["spec"]["policyName"]), (&json!(version), &json!("p")));
}

#[test]
fn objects_equal_those_in_json() {
    let label = bytes_field(11, &[bytes_field(1, b"app"), bytes_field(2, b"web")].concat());
    // These fields are name, generateName, creationTimestamp and generation, encoded as Go encodes
    // them, and one label.
    let metadata = [
        bytes_field(1, b"web"),
        bytes_field(2, b""),
        bytes_field(8, b""),
        varint_field(7, 0),
        label,
    ]
    .concat();
    let port = [
        bytes_field(1, b"http"),
        bytes_field(2, b"TCP"),
        varint_field(3, 80),
        bytes_field(4, &[varint_field(1, 1), varint_field(2, 0), bytes_field(3, b"web")].concat()),
        varint_field(5, 0),
    ];
    let unset = [
        bytes_field(1, b""),
        varint_field(3, 81),
        bytes_field(4, &[varint_field(1, 0), varint_field(2, 0), bytes_field(3, b"")].concat()),
        varint_field(5, 0),
    ];
    let spec = [
        bytes_field(1, &port.concat()),
        bytes_field(1, &unset.concat()),
        bytes_field(3, b""),
        bytes_field(4, b"ClusterIP"),
    ]
    .concat();
    let body = body_with_envelope(
        "v1",
        "Service",
        &[bytes_field(1, &metadata), bytes_field(2, &spec), bytes_field(3, b"")].concat(),
    );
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
    // Encode a Deployment whose `replicas` and `minReadySeconds` are both 0.
    let spec = [varint_field(1, 0), varint_field(5, 0)].concat();
    let body = body_with_envelope("apps/v1", "Deployment", &bytes_field(2, &spec));
    assert_eq!(decode(&body).unwrap()["spec"], json!({"replicas": 0}));

    // In protobuf, a volume's source is a nested message. In JSON, the source's fields are directly
    // in the volume.
    let empty_dir = bytes_field(2, &bytes_field(2, &bytes_field(1, b"Memory")));
    let volume = [bytes_field(1, b"tmp"), empty_dir].concat();
    let body = body_with_envelope("v1", "Pod", &bytes_field(2, &bytes_field(1, &volume)));
    let expected = json!([{"name": "tmp", "emptyDir": {"medium": "Memory"}}]);
    assert_eq!(decode(&body).unwrap()["spec"]["volumes"], expected);
}

#[test]
fn all_types_of_values_are_decoded() {
    let data = bytes_field(2, &[bytes_field(1, b"k"), bytes_field(2, b"\x00\xff")].concat());
    let secret = decode(&body_with_envelope("v1", "Secret", &data)).unwrap();
    assert_eq!(secret["data"], json!({"k": "AP8="}));

    let limit = bytes_field(
        1,
        &[bytes_field(1, b"cpu"), bytes_field(2, &bytes_field(1, b"100m"))].concat(),
    );
    let container = [bytes_field(1, b"c"), bytes_field(8, &limit)].concat();
    let pod =
        decode(&body_with_envelope("v1", "Pod", &bytes_field(2, &bytes_field(2, &container))))
            .unwrap();
    assert_eq!(pod["spec"]["containers"][0]["resources"], json!({"limits": {"cpu": "100m"}}));

    let options =
        decode(&body_with_envelope("apps/v1", "DeleteOptions", &varint_field(1, 0))).unwrap();
    assert_eq!(options["gracePeriodSeconds"], 0);
}

#[test]
fn invalid_messages_are_refused() {
    assert!(matches!(decode(b"{}"), Err(Malformed(_))));
    assert!(matches!(decode(b"k8s\0\x12\xff"), Err(Malformed(_))));
    assert!(matches!(
        decode(&body_with_envelope("v1", "Pod", &bytes_field(2, &varint_field(2, 1)))),
        Err(Malformed(_))
    ));
    assert!(matches!(
        decode(&body_with_envelope("x/v1", "Thing", b"")),
        Err(DecodeError::UnknownType { .. })
    ));
    // Build a CRD whose schema is nested `depth` times:
    // `spec.versions.schema.openAPIV3Schema.not.not…`.
    let nested = |depth| {
        let path = std::iter::repeat_n(28, depth).chain([1, 4, 7, 2]);
        let raw = path.fold(Vec::new(), |raw, number| bytes_field(number, &raw));
        decode(&body_with_envelope("apiextensions.k8s.io/v1", "CustomResourceDefinition", &raw))
    };
    assert!(nested(3).is_ok());
    assert!(matches!(nested(200), Err(Malformed(_))));
}

#[test]
fn every_pointer_keeps_its_zero() {
    for shape in skiff_api::shape::types() {
        for field in shape.fields.iter().filter(|field| !field.required) {
            let zero = match field.shape() {
                Shape::Bool | Shape::Int32 | Shape::Int64 => WireValue::Varint(0),
                Shape::Number => WireValue::Fixed64(0),
                Shape::String | Shape::IntOrString => WireValue::Bytes(b""),
                _ => continue,
            };
            let mut object = Map::new();
            decode_field_into_object(&mut object, field, zero, 0).unwrap();
            assert_eq!(!object.is_empty(), field.pointer, "{}.{}", shape.name, field.name);
        }
    }
    let spec = bytes_field(2, &bytes_field(1, &[varint_field(1, 0), varint_field(2, 0)].concat()));
    let budget = decode(&body_with_envelope("policy/v1", "PodDisruptionBudget", &spec)).unwrap();
    assert_eq!(budget["spec"], json!({"minAvailable": 0}));
}
