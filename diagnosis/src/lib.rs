//! Computes traces, the dashboard's picture of the cluster, and state metrics. All of them are pure
//! functions of API objects.
//!
//! No component records a trace. The store already keeps recent versions of objects, because
//! watches need them. The module [`cluster`] replays these versions. For each milestone, such as
//! "scheduled" or "ready", it records the revision when an object reached it. The module [`trace`]
//! turns the result into steps with advice. `skiffctl trace`, the dashboard and [`otlp`] use these
//! steps.
//!
//! The API server does all I/O. The dashboard's HTML, CSS and JavaScript files are in `dashboard/`.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

mod digest;
pub mod dns_names;
pub mod kind;
mod marks;
pub mod names;
pub mod object;

pub mod cluster;
pub mod facts;
pub mod lost_volume;
pub mod reader;
pub mod shared_objects;
pub mod trace;
pub mod traffic;

pub mod blocked_routes;
pub mod mesh;
pub mod otlp;
pub mod page;
pub mod picture;
pub mod slow;
pub mod state_metrics;
pub mod verdicts;
