//! Ingresses and IngressClasses.

use serde::Deserialize;
use skiff_api::gateway::CLASS_ANNOTATION;

use super::Object;
use super::service::PortRef;

pub(crate) type Ingress = Object<IngressSpec>;

impl Ingress {
    /// Returns the name of the Ingress's class. The older annotation `kubernetes.io/ingress.class`
    /// takes precedence over `spec.ingressClassName`.
    pub(crate) fn class_name(&self) -> Option<&str> {
        self.metadata.annotation(CLASS_ANNOTATION).or(self.spec.ingress_class_name.as_deref())
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct IngressSpec {
    ingress_class_name: Option<String>,
    pub(crate) default_backend: Option<IngressBackend>,
    pub(crate) rules: Vec<IngressRule>,
    pub(crate) tls: Vec<TlsSpec>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct IngressRule {
    pub(crate) host: String,
    pub(crate) http: HttpPaths,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct HttpPaths {
    pub(crate) paths: Vec<PathSpec>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PathSpec {
    pub(crate) path: String,
    pub(crate) path_type: String,
    pub(crate) backend: IngressBackend,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct IngressBackend {
    /// This is `None` if the backend is a resource of another kind.
    pub(crate) service: Option<ServiceBackend>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ServiceBackend {
    pub(crate) name: String,
    port: BackendPort,
}

impl ServiceBackend {
    pub(crate) fn port(&self) -> PortRef {
        match self.port.name.as_str() {
            "" => PortRef::from(self.port.number),
            name => PortRef::Name(name.to_owned()),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct BackendPort {
    name: String,
    number: Option<u16>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct TlsSpec {
    pub(crate) hosts: Vec<String>,
    pub(crate) secret_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct IngressClassSpec {
    pub(crate) controller: String,
}
