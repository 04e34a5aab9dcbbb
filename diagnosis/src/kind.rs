//! The kinds of API objects that this crate reads, such as Pod, Deployment and Service.

macro_rules! kinds {
    ($($kind:ident $group:literal $plural:literal,)*) => {
        /// A kind of API object that this crate reads.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Kind {
            #[default]
            $(#[doc = $plural] $kind,)*
        }

        impl Kind {
            /// All kinds that this crate reads.
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            /// Returns the kind's name as it is written in manifests, such as `Pod`.
            pub fn name(self) -> &'static str {
                match self { $(Self::$kind => stringify!($kind),)* }
            }

            /// Returns the kind's API group, which is empty for the core group.
            pub fn group(self) -> &'static str {
                match self { $(Self::$kind => $group,)* }
            }

            /// Returns the name of the kind's resource in URLs, such as `pods`.
            pub fn plural(self) -> &'static str {
                match self { $(Self::$kind => $plural,)* }
            }
        }
    };
}

kinds! {
    Pod "" "pods",
    Deployment "apps" "deployments",
    ReplicaSet "apps" "replicasets",
    StatefulSet "apps" "statefulsets",
    DaemonSet "apps" "daemonsets",
    ReplicationController "" "replicationcontrollers",
    Job "batch" "jobs",
    CronJob "batch" "cronjobs",
    Service "" "services",
    Ingress "networking.k8s.io" "ingresses",
    HTTPRoute "gateway.networking.k8s.io" "httproutes",
    GRPCRoute "gateway.networking.k8s.io" "grpcroutes",
    TLSRoute "gateway.networking.k8s.io" "tlsroutes",
    TCPRoute "gateway.networking.k8s.io" "tcproutes",
    UDPRoute "gateway.networking.k8s.io" "udproutes",
    Gateway "gateway.networking.k8s.io" "gateways",
    NetworkPolicy "networking.k8s.io" "networkpolicies",
    TrafficPolicy "gateway.skiff.dev" "trafficpolicies",
    PeerAuthentication "security.istio.io" "peerauthentications",
    AuthorizationPolicy "security.istio.io" "authorizationpolicies",
    RequestAuthentication "security.istio.io" "requestauthentications",
    VirtualService "networking.istio.io" "virtualservices",
    ConfigMap "" "configmaps",
    Secret "" "secrets",
    ServiceAccount "" "serviceaccounts",
    PersistentVolumeClaim "" "persistentvolumeclaims",
    HorizontalPodAutoscaler "autoscaling" "horizontalpodautoscalers",
    PodDisruptionBudget "policy" "poddisruptionbudgets",
    EndpointSlice "discovery.k8s.io" "endpointslices",
    Event "" "events",
    Namespace "" "namespaces",
    Node "" "nodes",
}

impl Kind {
    /// The kinds that route requests to Services: Ingress, and the routes of the Gateway API.
    pub(crate) const ROUTES: &[Self] = &[
        Self::Ingress,
        Self::HTTPRoute,
        Self::GRPCRoute,
        Self::TLSRoute,
        Self::TCPRoute,
        Self::UDPRoute,
    ];

    /// The kinds of policies and routes that a trace also shows if a pod is a member of the service
    /// mesh.
    pub(crate) const MESH: &[Self] = &[
        Self::TrafficPolicy,
        Self::PeerAuthentication,
        Self::AuthorizationPolicy,
        Self::RequestAuthentication,
        Self::VirtualService,
    ];

    /// The kinds that pods refer to, such as ConfigMap, and the kinds that act on pods, such as
    /// HorizontalPodAutoscaler.
    pub(crate) const RELATED: &[Self] = &[
        Self::ConfigMap,
        Self::Secret,
        Self::ServiceAccount,
        Self::PersistentVolumeClaim,
        Self::HorizontalPodAutoscaler,
        Self::PodDisruptionBudget,
    ];

    /// Returns the kind of API object whose name in manifests is `name`, such as `Pod`. Returns
    /// `None` for an unknown name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.name() == name)
    }

    /// Finds a kind by its API group and its resource name, such as `apps` and `deployments`.
    pub fn of_resource(group: &str, plural: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.plural() == plural && kind.group() == group)
    }

    /// Returns whether a user can request the trace of an object of this kind.
    pub fn is_traceable(self) -> bool {
        match self {
            Self::PersistentVolumeClaim
            | Self::HorizontalPodAutoscaler
            | Self::PodDisruptionBudget => true,
            Self::EndpointSlice | Self::Node => false,
            _ => self.is_drawn(),
        }
    }

    /// Returns whether the dashboard needs objects of this kind to draw its picture of the cluster.
    pub fn is_drawn(self) -> bool {
        !matches!(self, Self::Event | Self::Gateway | Self::NetworkPolicy | Self::Namespace)
            && !Self::MESH.contains(&self)
            && !Self::RELATED.contains(&self)
    }

    /// Returns the kind that stands between this kind and its pods. For example, a Deployment owns
    /// its pods through a ReplicaSet. Returns `None` if there is no such kind.
    pub fn intermediate(self) -> Option<Self> {
        match self {
            Self::Deployment => Some(Self::ReplicaSet),
            Self::CronJob => Some(Self::Job),
            _ => None,
        }
    }

    /// Returns whether objects of this kind belong to a namespace.
    pub fn is_namespaced(self) -> bool {
        !matches!(self, Self::Node | Self::Namespace)
    }

    /// Returns whether this kind routes requests to Services, as Ingress and HTTPRoute do.
    pub fn is_route(self) -> bool {
        Self::ROUTES.contains(&self)
    }
}
