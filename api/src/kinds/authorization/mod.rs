//! authorization.k8s.io: reviews of a client's permissions. The response to a
//! create answers them; they are never stored.

mod validate;

use k8s_openapi::api::authorization::v1 as k;

use crate::catalogue::{Resource, Typed};

/// Fields that all entries of the group share.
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
