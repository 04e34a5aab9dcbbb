//! Helpers for time in tests. They lengthen timeouts on a slow machine (`TEST_SLOWDOWN=FACTOR`),
//! and measure the cost of work in CPU time.

use std::time::Duration;

/// Multiplies a timeout by the factor in `TEST_SLOWDOWN`, which is 1 by default.
///
/// # Panics
/// Panics if `TEST_SLOWDOWN` is not a whole number.
#[must_use]
pub fn scaled(limit: Duration) -> Duration {
    let factor = std::env::var("TEST_SLOWDOWN").map_or(Ok(1), |factor| factor.parse());
    limit * factor.expect("TEST_SLOWDOWN is a whole number")
}

/// Returns the CPU time that this thread has used. Unlike elapsed time, it hardly depends on other
/// processes.
#[must_use]
pub fn cpu_time() -> Duration {
    // Sleep briefly, because the kernel updates the counter when the thread stops running.
    std::thread::sleep(Duration::from_micros(100));
    let counters = std::fs::read_to_string("/proc/thread-self/schedstat").expect("/proc");
    let nanos = counters.split(' ').next().and_then(|first| first.parse().ok());
    Duration::from_nanos(nanos.expect("a number"))
}

/// Asserts that the cost of some work grows about linearly with its size. `prepare` returns the
/// work for a given size. Ten times the `usual` size must take less than twenty times the CPU time,
/// in at least one of five measurements.
#[track_caller]
pub fn grows_linearly<F: Fn()>(name: &str, usual: usize, prepare: impl Fn(usize) -> F) {
    let cost = |work: &F, times: u32| {
        let start = cpu_time();
        (0..times).for_each(|_| work());
        (cpu_time() - start).as_secs_f64() / f64::from(times)
    };
    let small = prepare(usual);
    let large = prepare(usual * 10);
    let ratios = (0..5).map(|_| cost(&large, 1) / cost(&small, 10));
    let mut ratios = ratios.inspect(|ratio| println!("{name}: {ratio:.1}"));
    assert!(ratios.any(|ratio| ratio < 20.0), "{name}");
}

/// Runs `work`, and asserts that it takes less than 20 seconds of CPU time. Use this for hostile
/// input that would take minutes if the tested limit were missing. CPU time is used because it does
/// not depend on the machine's load.
#[track_caller]
pub fn bounded<T>(name: &str, work: impl FnOnce() -> T) -> T {
    let start = cpu_time();
    let result = work();
    let took = cpu_time() - start;
    assert!(took < scaled(Duration::from_secs(20)), "{name} took {took:?} of CPU time");
    result
}
