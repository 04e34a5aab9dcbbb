//! Time in tests: deadlines that grow with `TEST_SLOWDOWN=FACTOR` on a slow machine, and
//! costs in CPU time.

use std::time::Duration;

/// A deadline for this machine.
///
/// # Panics
/// If `TEST_SLOWDOWN` is not a whole number.
#[must_use]
pub fn scaled(limit: Duration) -> Duration {
    let factor = std::env::var("TEST_SLOWDOWN").map_or(Ok(1), |factor| factor.parse());
    limit * factor.expect("TEST_SLOWDOWN is a whole number")
}

/// This thread's CPU time, which other processes hardly change.
#[must_use]
pub fn cpu_time() -> Duration {
    // The kernel updates the counter when the thread leaves the processor.
    std::thread::sleep(Duration::from_micros(100));
    let counters = std::fs::read_to_string("/proc/thread-self/schedstat").expect("/proc");
    let nanos = counters.split(' ').next().and_then(|first| first.parse().ok());
    Duration::from_nanos(nanos.expect("a number"))
}

/// Compares the work that `prepare` returns for the `usual` size and for ten times that.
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

/// Runs work on hostile input, which would take minutes without the limit under test. The
/// deadline counts CPU time, so it does not depend on the machine's load.
#[track_caller]
pub fn bounded<T>(name: &str, work: impl FnOnce() -> T) -> T {
    let start = cpu_time();
    let result = work();
    let took = cpu_time() - start;
    assert!(took < scaled(Duration::from_secs(20)), "{name} took {took:?} of CPU time");
    result
}
