//! The kinds that this crate reads. Secrets and ConfigMaps are not among them.

macro_rules! kinds {
    ($($kind:ident $group:literal $plural:literal,)*) => {
        /// A kind of object.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Kind {
            #[default]
            $(#[doc = $plural] $kind,)*
        }

        impl Kind {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            /// The name in manifests.
            pub fn name(self) -> &'static str {
                match self { $(Self::$kind => stringify!($kind),)* }
            }

            /// The API group.
            pub fn group(self) -> &'static str {
                match self { $(Self::$kind => $group,)* }
            }

            /// The name in paths.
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
    EndpointSlice "discovery.k8s.io" "endpointslices",
    Event "" "events",
    Node "" "nodes",
}

impl Kind {
    /// Finds a kind by its name in manifests.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.name() == name)
    }

    /// Finds a kind by its group and its name in paths.
    pub fn of_resource(group: &str, plural: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.plural() == plural && kind.group() == group)
    }

    /// Whether a trace can start at this kind.
    pub fn is_traceable(self) -> bool {
        !matches!(self, Self::EndpointSlice | Self::Event | Self::Node)
    }

    /// The kind through which this one owns its pods, if not directly.
    pub fn intermediate(self) -> Option<Self> {
        match self {
            Self::Deployment => Some(Self::ReplicaSet),
            Self::CronJob => Some(Self::Job),
            _ => None,
        }
    }

    /// Whether it sends HTTP requests to Services.
    pub fn is_route(self) -> bool {
        matches!(self, Self::Ingress | Self::HTTPRoute)
    }
}
