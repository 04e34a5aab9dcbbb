//! Lets tests inject panics, to show that the real binary survives a bug. An injected panic is
//! called a planted panic.
//!
//! The environment variable `SKIFF_TEST_PANICS=pod=shop/web,request=/secrets/x` plants one panic
//! for each comma-separated entry.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;

use crate::panics::report::Work;

/// Whether a test has ever injected a panic. While it is false, there is no need to lock `PLANTED`.
static IS_ANY_PLANTED: AtomicBool = AtomicBool::new(false);
/// The requested panics that have not happened yet. Tests add each entry as a pair such as
/// `("pod", "shop/web")`. The first text names a variant of `Work`. The second text must occur in
/// the name of the object that is being processed.
static PLANTED: Mutex<Vec<(String, String)>> = Mutex::new(Vec::new());

/// Lets a test cause one panic. `work` selects the activity that will panic, such as handling a
/// request or running a pod. The panic happens the next time that this activity processes an object
/// whose name contains `text`.
pub fn plant(work: Work, text: &str) {
    register_test_panic(work.metric_label(), text);
}

pub(crate) fn load_test_panics_from_environment() {
    let entries = std::env::var("SKIFF_TEST_PANICS").unwrap_or_default();
    for (label, text) in entries.split(',').filter_map(|entry| entry.split_once('=')) {
        register_test_panic(label, text);
    }
}

fn register_test_panic(label: &str, text: &str) {
    PLANTED.lock().push((label.into(), text.into()));
    IS_ANY_PLANTED.store(true, Relaxed);
}

pub(crate) fn panic_if_requested_by_test(work: Work, object: &dyn Fn() -> String) {
    if !IS_ANY_PLANTED.load(Relaxed) {
        return;
    }
    let object = object();
    let mut planted = PLANTED.lock();
    let is_match =
        |(label, text): &(String, String)| label == work.metric_label() && object.contains(text);
    if let Some(index) = planted.iter().position(is_match) {
        planted.remove(index);
        panic!("this panic was injected by a test");
    }
}
