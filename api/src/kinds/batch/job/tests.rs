use serde_json::json;

use crate::kinds::testing::{Kind, row};

use super::*;

fn job_with_defaults(spec: serde_json::Value) -> Job {
    let object = json!({"metadata": {"name": "j", "uid": "u"}, "spec": spec});
    let mut object: Job = serde_json::from_value(object).unwrap();
    set_defaults(&mut object);
    object
}

#[test]
fn defaults_completions_by_parallelism() {
    let template = json!({"spec": {"containers": []}});
    let cases = [
        (json!({"template": template}), (Some(1), Some(1))),
        (json!({"template": template, "parallelism": 3}), (None, Some(3))),
        (json!({"template": template, "completions": 3}), (Some(3), Some(1))),
    ];
    for (spec, expected) in cases {
        let spec = job_with_defaults(spec).spec.unwrap();
        assert_eq!((spec.completions, spec.parallelism), expected);
        assert_eq!(spec.backoff_limit, Some(6));
    }
}

#[test]
fn selects_its_own_pods_by_uid() {
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": []}});
    let mut job = job_with_defaults(json!({"template": template}));
    generate_selector_and_labels(&mut job);
    assert_eq!(job.metadata.labels.unwrap()["a"], "b");
    let spec = serde_json::to_value(job.spec).unwrap();
    assert_eq!(
        spec["selector"],
        json!({"matchLabels": {"batch.kubernetes.io/controller-uid": "u"}})
    );
    assert_eq!(spec["template"]["metadata"]["labels"]["job-name"], "j");
}

fn job_kind() -> Kind<Job> {
    Kind {
        minimal: json!({
            "metadata": {"name": "pi", "namespace": "dev", "uid": "u"},
            "spec": {"template": {"spec": {
                "restartPolicy": "Never",
                "containers": [{"name": "c", "image": "perl"}],
            }}},
        }),
        default: |job| {
            set_defaults(job);
            generate_selector_and_labels(job);
        },
    }
}

#[test]
fn validation() {
    job_kind().assert_create_cases(&[
        ("/spec/parallelism", json!(-1), &["spec.parallelism: Invalid: must be greater than or equal to 0"]),
        ("/spec/template/spec/restartPolicy", json!("Always"), &["spec.template.spec.restartPolicy: Required: valid values: \"OnFailure\", \"Never\""]),
        ("/spec/completionMode", json!("x"), &["spec.completionMode: NotSupported"]),
        ("/spec/backoffLimitPerIndex", json!(1), &["spec.backoffLimitPerIndex: Invalid: requires indexed completion mode"]),
        ("/spec/manualSelector", json!(true), &["spec.selector: Required"]),
        ("/spec/podFailurePolicy", json!({"rules": [{"action": "x"}]}), &["spec.podFailurePolicy.rules[0].action: NotSupported", "spec.podFailurePolicy.rules[0]: Invalid: specifying one of OnExitCodes"]),
        (
            "/spec/podFailurePolicy",
            json!({"rules": [{"action": "FailJob", "onExitCodes": {"operator": "In", "values": [0, 1, 1], "containerName": "x"}}]}),
            &[
                "spec.podFailurePolicy.rules[0].onExitCodes.values[0]: Invalid: must not be 0 for \
                 the In operator",
                "spec.podFailurePolicy.rules[0].onExitCodes.values[2]: Duplicate",
                "spec.podFailurePolicy.rules[0].onExitCodes.containerName: Invalid",
            ],
        ),
    ]);
    job_kind().assert_create_errors(
        &[("/spec/completionMode", json!("Indexed")), ("/spec/parallelism", json!(2))],
        &["spec.completions: Required: when completion mode is Indexed"],
    );
    job_kind().assert_update_cases_from(
        &[("/spec/completions", json!(1))],
        Part::Main,
        &[
            ("/spec/parallelism", json!(0), &[]),
            ("/spec/suspend", json!(true), &[]),
            ("/spec/completions", json!(5), &["spec.completions: Invalid: field is immutable"]),
            (
                "/spec/template/spec/containers/0/image",
                json!("x"),
                &["spec.template: Invalid: field is immutable"],
            ),
        ],
    );
    job_kind().assert_update_cases_from(
        &[("/spec/suspend", json!(true))],
        Part::Main,
        &[("/spec/template/spec/nodeSelector", json!({"disk": "ssd"}), &[])],
    );
}

#[test]
fn policies() {
    let indexed = [("/spec/completionMode", json!("Indexed")), ("/spec/completions", json!(5))];
    let assert_indexed_job_errors = |changes: &[(&str, serde_json::Value)], expected: &[&str]| {
        job_kind().assert_create_errors(&[&indexed[..], changes].concat(), expected);
    };
    let success = |rule| [("/spec/successPolicy", json!({ "rules": [rule] }))];
    assert_indexed_job_errors(
        &success(json!({"succeededIndexes": "0,2-4", "succeededCount": 4})),
        &[],
    );
    assert_indexed_job_errors(
        &success(json!({"succeededIndexes": "0,2", "succeededCount": 3})),
        &["spec.successPolicy.rules[0].succeededCount: Invalid: must be less than or equal to 2 \
             (the number of indexes"],
    );
    assert_indexed_job_errors(
        &success(json!({"succeededIndexes": "3-9"})),
        &["spec.successPolicy.rules[0].succeededIndexes: Invalid: error parsing \
             succeededIndexes: too large index: \"9\""],
    );
    assert_indexed_job_errors(
        &success(json!({"succeededCount": 6})),
        &["spec.successPolicy.rules[0].succeededCount: Invalid"],
    );

    let rule = |action: &str, values: serde_json::Value| json!({"rules": [{"action": action, "onExitCodes": {"operator": "In", "values": values}}]});
    assert_indexed_job_errors(
        &[("/spec/podFailurePolicy", rule("FailIndex", json!([2, 1])))],
        &[
            "spec.podFailurePolicy.rules[0].action: Invalid: requires the backoffLimitPerIndex to \
             be set",
            "spec.podFailurePolicy.rules[0].onExitCodes.values: Invalid: must be ordered",
        ],
    );
    assert_indexed_job_errors(
        &[
            ("/spec/podFailurePolicy", rule("FailIndex", json!([1, 2]))),
            ("/spec/backoffLimitPerIndex", json!(1)),
            ("/spec/podReplacementPolicy", json!("TerminatingOrFailed")),
        ],
        &["spec.podReplacementPolicy: NotSupported: supported values: \"Failed\""],
    );
    assert_indexed_job_errors(
        &[("/spec/completions", json!(100_001)), ("/spec/backoffLimitPerIndex", json!(1))],
        &["spec.maxFailedIndexes: Required: must be specified when completions is above 100000"],
    );
}

#[test]
fn status_updates() {
    let true_condition = |type_: &str| json!({"type": type_, "status": "True"});
    let start = json!("2026-01-01T00:00:00Z");
    let end = json!("2026-01-01T00:01:00Z");
    let running = [("/status", json!({"startTime": start, "active": 1, "ready": 1, "failed": 1}))];
    let status = |status| ("/status", status);
    let assert_status_updates =
        |old: &[(&str, serde_json::Value)], cases: &[(serde_json::Value, &[&str])]| {
            for (new, expected) in cases {
                let (pointer, new) = status(new.clone());
                job_kind().assert_update_cases_from(old, Part::Status, &[(pointer, new, expected)]);
            }
        };
    let complete = json!({"startTime": start, "completionTime": end, "failed": 1, "succeeded": 1,
        "conditions": [true_condition("SuccessCriteriaMet"), true_condition("Complete")]});
    assert_status_updates(
        &running,
        &[
            (complete.clone(), &[]),
            (
                json!({"startTime": start, "failed": 1, "active": 1, "conditions": [true_condition("Complete")]}),
                &[
                    "status.active: Invalid: active>0 is invalid for finished job",
                    "status.completionTime: Required",
                    "status.conditions: Invalid: cannot set Complete=True condition without the \
                     SuccessCriteriaMet",
                ],
            ),
            (
                json!({"startTime": end, "active": 1, "ready": 2, "completedIndexes": "0"}),
                &[
                    "status.completedIndexes: Invalid: cannot set non-empty completedIndexes",
                    "status.failed: Invalid: cannot decrease the failed counter",
                    "status.ready: Invalid: cannot set more ready pods than active",
                    "status.startTime: Required: startTime cannot be removed for unsuspended job",
                ],
            ),
        ],
    );
    assert_status_updates(
        &[("/status", complete)],
        &[(
            json!({"startTime": start, "failed": 1, "succeeded": 1}),
            &[
                "status.conditions: Invalid: cannot disable the terminal Complete=True condition",
                "status.conditions: Invalid: cannot disable the terminal SuccessCriteriaMet=True \
                 condition",
            ],
        )],
    );
}

#[test]
fn prints_columns() {
    let cases = [
        (
            json!({"spec": {"completions": 3}, "status": {"succeeded": 1, "startTime": "2026-01-02T00:09:00Z"}}),
            "x | Running | 1/3 | 60s | 5m",
        ),
        (
            json!({"spec": {"parallelism": 2}, "status": {"conditions": [{"type": "Complete", "status": "True"}], "succeeded": 1,
                "startTime": "2026-01-02T00:05:00Z", "completionTime": "2026-01-02T00:05:07Z"}}),
            "x | Complete | 1/1 of 2 | 7s | 5m",
        ),
    ];
    for (object, expected) in cases {
        assert_eq!(row(&ENTRY, object), expected);
    }
}
