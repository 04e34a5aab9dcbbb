//! Lists the types whose decoders, encoders and schemas are contained in this crate.

use k8s_openapi::api::*;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions;
use k8s_openapi::apimachinery::pkg::apis::meta;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration;
use serde_json::{Result, Value};

/// One entry of [`TYPES`], which stands for one Kubernetes type of the crate `k8s-openapi`.
pub struct Type {
    /// A function that decodes JSON into this Kubernetes type and encodes it again.
    ///
    /// Rust compiles a generic function in the crate that uses it. Because this function uses the
    /// type's decoder and encoder, they are compiled in this crate.
    pub round_trip: fn(&Value) -> Result<Value>,
    #[cfg(all(test, feature = "compare-schemas"))]
    pub(crate) schema: fn() -> schemars::Schema,
}

macro_rules! types {
    ($($group:ident::$version:ident::{$($name:ident),+ $(,)?},)+) => {
        &[$($(Type {
            round_trip: |value| crate::encode(&crate::decode::<$group::$version::$name>(value)?),
            #[cfg(all(test, feature = "compare-schemas"))]
            schema: || schemars::schema_for!($group::$version::$name),
        },)+)+]
    };
}

/// All built-in kinds, and the parts of objects that are decoded or encoded separately, such as
/// `PodStatus`. The linker drops the code of the types that no crate uses.
pub static TYPES: &[Type] = types![
    admissionregistration::v1::{
        MutatingWebhookConfiguration, ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
        ValidatingWebhookConfiguration,
    },
    admissionregistration::v1beta1::{MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding},
    apiextensions::v1::{CustomResourceDefinition},
    apiregistration::v1::{APIService},
    apps::v1::{ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet},
    authentication::v1::{SelfSubjectReview, TokenRequest, TokenReview},
    authorization::v1::{
        LocalSubjectAccessReview, SelfSubjectAccessReview, SelfSubjectRulesReview,
        SubjectAccessReview,
    },
    autoscaling::v1::{HorizontalPodAutoscaler, Scale},
    autoscaling::v2::{HorizontalPodAutoscaler},
    batch::v1::{CronJob, Job},
    certificates::v1::{CertificateSigningRequest},
    coordination::v1::{Lease},
    core::v1::{
        Binding, ComponentStatus, ConfigMap, Endpoints, Event, LimitRange, Namespace, Node,
        PersistentVolume, PersistentVolumeClaim, Pod, PodStatus, PodTemplate, PodTemplateSpec,
        ReplicationController, ResourceQuota, Secret, Service, ServiceAccount,
    },
    discovery::v1::{EndpointSlice},
    events::v1::{Event},
    flowcontrol::v1::{FlowSchema, PriorityLevelConfiguration},
    meta::v1::{DeleteOptions, ListMeta, ObjectMeta, Status},
    networking::v1::{IPAddress, Ingress, IngressClass, NetworkPolicy, ServiceCIDR},
    node::v1::{RuntimeClass},
    policy::v1::{Eviction, PodDisruptionBudget},
    rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding},
    resource::v1::{DeviceClass, ResourceClaim, ResourceClaimTemplate, ResourceSlice},
    scheduling::v1::{PriorityClass},
    storage::v1::{
        CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
        VolumeAttributesClass,
    },
];
