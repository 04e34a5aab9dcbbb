//! Planted panics, with which tests show that the released program survives a bug.
//!
//! `SKIFF_TEST_PANICS=pod=shop/web,request=/secrets/x` plants one for each entry.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;

use crate::report::Work;

/// Spares the lock while nothing is planted.
static IS_ANY_PLANTED: AtomicBool = AtomicBool::new(false);
/// The label of the work, and a part of its object.
static PLANTED: Mutex<Vec<(String, String)>> = Mutex::new(Vec::new());

/// Makes the next step of such work panic, if its object contains `text`.
pub fn plant(work: Work, text: &str) {
    add_planted_panic(work.metric_label(), text);
}

pub(crate) fn plant_from_environment() {
    let entries = std::env::var("SKIFF_TEST_PANICS").unwrap_or_default();
    for (label, text) in entries.split(',').filter_map(|entry| entry.split_once('=')) {
        add_planted_panic(label, text);
    }
}

fn add_planted_panic(label: &str, text: &str) {
    PLANTED.lock().push((label.into(), text.into()));
    IS_ANY_PLANTED.store(true, Relaxed);
}

pub(crate) fn panic_if_planted(work: Work, object: &dyn Fn() -> String) {
    if !IS_ANY_PLANTED.load(Relaxed) {
        return;
    }
    let object = object();
    let mut planted = PLANTED.lock();
    let is_match =
        |(label, text): &(String, String)| label == work.metric_label() && object.contains(text);
    if let Some(index) = planted.iter().position(is_match) {
        planted.remove(index);
        panic!("planted by a test");
    }
}
