//! The framework that all controllers share.
//!
//! Every controller has to notice changes, decide which objects need work, and retry after
//! failures. The framework does this, so that a controller only implements one *pass*. A pass
//! compares the desired and the observed state of one object, and acts on the difference.
//!
//! A change reaches a controller in four steps:
//!
//! 1. A watch delivers the change to the `cache` of the object's kind. `context` declares the
//!    caches, which all controllers share.
//! 2. The controller's `triggers` determine the keys of the objects that the change affects.
//! 3. These keys wait in the controller's work `queue`.
//! 4. The `runner` takes each key from the queue, and runs a pass for the key.
//!
//! A cache shows a controller's own writes only after a short delay. `expectations` keep the
//! controller from doing the same work twice during that delay.

pub(crate) mod cache;
pub(crate) mod context;
pub(crate) mod countdown;
pub(crate) mod current_pass;
pub(crate) mod discovery;
pub(crate) mod error;
pub(crate) mod events;
pub(crate) mod expectations;
pub(crate) mod indexes;
pub(crate) mod meta;
pub(crate) mod metrics;
pub(crate) mod pace;
pub(crate) mod pods;
pub(crate) mod queue;
pub(crate) mod runner;
pub(crate) mod triggers;
