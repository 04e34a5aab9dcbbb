//! The API group `authentication.k8s.io`, whose kinds let a client find out a user's identity.
//!
//! These review objects are never stored. A client creates a review, and the response contains the
//! result.

use k8s_openapi::api::authentication::v1 as k;

use crate::catalogue::{Resource, Typed};

/// The settings that all resources of the API group `authentication.k8s.io` share. Each resource
/// below takes its remaining fields from this constant.
const AUTHENTICATION: Resource = Resource { group: "authentication.k8s.io", ..Resource::BASE };

pub(crate) const ENTRIES: &[Resource] = &[
    Resource {
        kind: "SelfSubjectReview",
        plural: "selfsubjectreviews",
        singular: "selfsubjectreview",
        namespaced: false,
        verbs: &["create"],
        behaviour: &Typed::<k::SelfSubjectReview>::PLAIN,
        ..AUTHENTICATION
    },
    Resource {
        kind: "TokenReview",
        plural: "tokenreviews",
        singular: "tokenreview",
        namespaced: false,
        verbs: &["create"],
        behaviour: &Typed::<k::TokenReview>::PLAIN,
        ..AUTHENTICATION
    },
];
