//! Time and memory that hostile CEL expressions take until a limit ends them.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Instant;

use anyhow::ensure;
use serde_json::json;
use skiff_bench::report::{head, row, spread};
use skiff_cel::{ANY, Budget, Env, OBJECT_LIMIT, Type, Value};

const EXPRESSIONS: &str = include_str!("../../../api/cel/src/tests/hostile.cel");

static USED: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);

/// The system's allocator, with a count of the bytes in use.
struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: all calls go to the system's allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        PEAK.fetch_max(USED.fetch_add(layout.size(), Relaxed) + layout.size(), Relaxed);
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        USED.fetch_sub(layout.size(), Relaxed);
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        USED.fetch_sub(layout.size(), Relaxed);
        PEAK.fetch_max(USED.fetch_add(size, Relaxed) + size, Relaxed);
        unsafe { System.realloc(pointer, layout, size) }
    }
}

fn main() -> anyhow::Result<()> {
    let long = "a".repeat(1 << 20);
    let numbers = Vec::from_iter(0..100_000);
    let object = json!({
        "text": long, "twin": long, "few": numbers[..1_000], "numbers": numbers, "again": numbers,
        "pattern": "(a{0,900}b?){20}",
    });
    let env = Env::new().with_variable("object", Type::Dyn);
    let mut millis = Vec::new();
    let mut megabytes = Vec::new();
    for source in EXPRESSIONS.lines().filter(|line| !line.starts_with("//")) {
        let began = Instant::now();
        let before = USED.load(Relaxed);
        PEAK.store(before, Relaxed);
        let program = env.compile(source)?;
        let result =
            program.evaluate(&[Value::json(&object, &ANY)], &mut Budget::new(OBJECT_LIMIT));
        ensure!(result.is_err(), "no limit ends {source}");
        millis.push(began.elapsed().as_secs_f64() * 1e3);
        megabytes.push((PEAK.load(Relaxed) - before) as f64 / 1e6);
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
