//! Measures how much time and memory malicious CEL expressions use before a limit stops their
//! evaluation.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Instant;

use anyhow::ensure;
use serde_json::json;
use skiff_bench::report::{head, row, spread};
use skiff_cel::{ANY, Budget, Env, OBJECT_LIMIT, Type, Value};

const EXPRESSIONS: &str = include_str!("../../../api/cel/src/tests/hostile.cel");

static USED_BYTES: AtomicUsize = AtomicUsize::new(0);
static PEAK_BYTES: AtomicUsize = AtomicUsize::new(0);

/// A wrapper around the system's allocator that counts the allocated bytes and records their peak.
struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

// SAFETY: Each method passes its arguments to the system's allocator unchanged.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let used = USED_BYTES.fetch_add(layout.size(), Relaxed) + layout.size();
        PEAK_BYTES.fetch_max(used, Relaxed);
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        USED_BYTES.fetch_sub(layout.size(), Relaxed);
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        USED_BYTES.fetch_sub(layout.size(), Relaxed);
        let used = USED_BYTES.fetch_add(size, Relaxed) + size;
        PEAK_BYTES.fetch_max(used, Relaxed);
        unsafe { System.realloc(pointer, layout, size) }
    }
}

fn main() -> anyhow::Result<()> {
    let long_text = "a".repeat(1 << 20);
    let numbers = Vec::from_iter(0..100_000);
    let object = json!({
        "text": long_text, "twin": long_text, "few": numbers[..1_000], "numbers": numbers, "again": numbers,
        "pattern": "(a{0,900}b?){20}",
    });
    let env = Env::new().with_variable("object", Type::Dyn);
    let mut millis = Vec::new();
    let mut megabytes = Vec::new();
    for source in EXPRESSIONS.lines().filter(|line| !line.starts_with("//")) {
        let began = Instant::now();
        let before = USED_BYTES.load(Relaxed);
        PEAK_BYTES.store(before, Relaxed);
        let program = env.compile(source)?;
        let result =
            program.evaluate(&[Value::json(&object, &ANY)], &mut Budget::new(OBJECT_LIMIT));
        ensure!(result.is_err(), "no limit stopped the evaluation of the expression {source}");
        millis.push(began.elapsed().as_secs_f64() * 1e3);
        megabytes.push((PEAK_BYTES.load(Relaxed) - before) as f64 / 1e6);
    }
    head();
    let what = format!("{} hostile expressions", millis.len());
    let (_, median, most) = spread(&mut millis);
    row(
        &format!("{what}, time"),
        &format!("median {median:.0} ms, at most {most:.0} ms"),
        "100 ms",
    );
    let (_, median, most) = spread(&mut megabytes);
    row(
        &format!("{what}, memory"),
        &format!("median {median:.1} MB, at most {most:.1} MB"),
        "10 MB",
    );
    Ok(())
}
