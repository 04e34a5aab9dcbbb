//! The commands that kubectl calls "deploy commands". They control rollouts and the number of
//! replicas.

pub(crate) mod autoscale;
pub(crate) mod rollout;
pub(crate) mod scale;
