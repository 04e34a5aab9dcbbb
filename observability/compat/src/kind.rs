//! A backward-compatible version of the enum `Kind`, which lists kinds of API objects. It lacks the
//! variants that later releases of `skiff-observability` have added.

use skiff_observability::kind::Kind as Current;

macro_rules! kinds {
    ($($kind:ident)*) => {
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Kind {
            #[default]
            $($kind,)*
        }

        impl Kind {
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            /// Converts this kind into the `Kind` of `skiff-observability`.
            pub(crate) fn current(self) -> Current {
                match self { $(Self::$kind => Current::$kind,)* }
            }
        }
    };
}

kinds! {
    Pod Deployment ReplicaSet StatefulSet DaemonSet ReplicationController Job CronJob Service
    Ingress HTTPRoute GRPCRoute TLSRoute TCPRoute UDPRoute Gateway NetworkPolicy EndpointSlice
    Event Node
}

impl Kind {
    pub const ROUTES: &[Self] = &[
        Self::Ingress,
        Self::HTTPRoute,
        Self::GRPCRoute,
        Self::TLSRoute,
        Self::TCPRoute,
        Self::UDPRoute,
    ];

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.name() == name)
    }

    pub fn of_resource(group: &str, plural: &str) -> Option<Self> {
        Self::named(Current::of_resource(group, plural)?.name())
    }

    pub fn intermediate(self) -> Option<Self> {
        Self::named(self.current().intermediate()?.name())
    }

    pub fn name(self) -> &'static str {
        self.current().name()
    }

    pub fn group(self) -> &'static str {
        self.current().group()
    }

    pub fn plural(self) -> &'static str {
        self.current().plural()
    }

    pub fn is_traceable(self) -> bool {
        self.current().is_traceable()
    }

    pub fn is_drawn(self) -> bool {
        self.current().is_drawn()
    }

    pub fn is_route(self) -> bool {
        self.current().is_route()
    }
}
