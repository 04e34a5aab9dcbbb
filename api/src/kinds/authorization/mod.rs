//! The API group `authorization.k8s.io`, whose kinds let a client find out what a user is allowed
//! to do.
//!
//! These review objects are never stored. A client creates a review, and the response contains the
//! result.

mod validate;

use k8s_openapi::api::authorization::v1 as k;

use crate::catalogue::{Resource, Typed};

/// The settings that all resources of the API group `authorization.k8s.io` share. Each resource
/// below takes its remaining fields from this constant.
const AUTHORIZATION: Resource = Resource { group: "authorization.k8s.io", ..Resource::BASE };

pub(crate) const ENTRIES: &[Resource] = &[
    Resource {
        kind: "LocalSubjectAccessReview",
        plural: "localsubjectaccessreviews",
        singular: "localsubjectaccessreview",
        verbs: &["create"],
        behaviour: &Typed {
            validate: Some(validate::errors_in_local_subject_review),
            ..Typed::PLAIN
        },
        ..AUTHORIZATION
    },
    Resource {
        kind: "SelfSubjectAccessReview",
        plural: "selfsubjectaccessreviews",
        singular: "selfsubjectaccessreview",
        namespaced: false,
        verbs: &["create"],
        behaviour: &Typed {
            validate: Some(validate::errors_in_self_subject_review),
            ..Typed::PLAIN
        },
        ..AUTHORIZATION
    },
    Resource {
        kind: "SelfSubjectRulesReview",
        plural: "selfsubjectrulesreviews",
        singular: "selfsubjectrulesreview",
        namespaced: false,
        verbs: &["create"],
        behaviour: &Typed::<k::SelfSubjectRulesReview>::PLAIN,
        ..AUTHORIZATION
    },
    Resource {
        kind: "SubjectAccessReview",
        plural: "subjectaccessreviews",
        singular: "subjectaccessreview",
        namespaced: false,
        verbs: &["create"],
        behaviour: &Typed { validate: Some(validate::errors_in_subject_review), ..Typed::PLAIN },
        ..AUTHORIZATION
    },
];
