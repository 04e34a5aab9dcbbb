//! Worker threads, each with a runtime of its own.

use std::io;
use std::time::Duration;

use nix::libc;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::{Options, upstream};

/// The shortest time slice that Linux grants. A request needs about half of it.
const TIME_SLICE: Duration = Duration::from_micros(100);

/// Starts a thread that runs until `stop` is cancelled.
pub(super) fn start(options: &Options, stop: CancellationToken) -> io::Result<Handle> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(32)
        .build()?;
    let handle = runtime.handle().clone();
    let allow_loopback = options.allow_loopback_names;
    std::thread::Builder::new().name("gateway".into()).spawn(move || {
        if let Err(err) = shorten_time_slice() {
            tracing::debug!(error = %err, "the worker keeps the default time slice");
        }
        upstream::resolve::ALLOW_LOOPBACK.set(allow_loopback);
        runtime.block_on(stop.cancelled());
    })?;
    Ok(handle)
}

/// Lets this thread run sooner after a wake-up when other processes keep the CPUs busy.
/// Its share of the CPU stays the same. Needs no privilege; Linux before 6.12 ignores it.
fn shorten_time_slice() -> io::Result<()> {
    let mut attributes = scheduling_attributes()?;
    if attributes.sched_policy != libc::SCHED_OTHER as u32 {
        return Ok(());
    }
    attributes.sched_runtime = TIME_SLICE.as_nanos() as u64;
    // SAFETY: the kernel reads as many bytes as it wrote before.
    nix::Error::result(unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &attributes, 0) })?;
    Ok(())
}

fn scheduling_attributes() -> io::Result<libc::sched_attr> {
    // SAFETY: all fields are numbers, and the kernel writes no more than the given size.
    unsafe {
        let mut attributes: libc::sched_attr = std::mem::zeroed();
        let size = size_of_val(&attributes);
        nix::Error::result(libc::syscall(
            libc::SYS_sched_getattr,
            0,
            &raw mut attributes,
            size,
            0,
        ))?;
        Ok(attributes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_worker_has_a_short_slice_and_keeps_its_niceness() {
        let stop = CancellationToken::new();
        let _guard = stop.clone().drop_guard();
        // On Linux this concerns one thread, and the threads that it starts.
        let niced = std::thread::spawn(move || {
            rustix::process::setpriority_process(None, 19).unwrap();
            start(&Options::default(), stop).unwrap()
        });
        let worker = niced.join().unwrap().spawn(async { scheduling_attributes().unwrap() });
        let attributes = worker.await.unwrap();
        assert_eq!(attributes.sched_nice, 19);
        // An older kernel reports no slice.
        let is_reported = scheduling_attributes().unwrap().sched_runtime > 0;
        assert_eq!(attributes.sched_runtime, if is_reported { 100_000 } else { 0 });
    }
}
